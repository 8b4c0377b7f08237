//go:build unix

package vfs

import (
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

func dropPrivileges() {
	_ = syscall.Setuid(65534) // fails unless root, but then the user is already unprivileged
}

// TestUnlockWithADuplicateOpen simulates a concurrent fork, whose child shares the open file until it calls exec.
func TestUnlockWithADuplicateOpen(t *testing.T) {
	name := t.TempDir() + "/LOCK"
	l, err := OS.Lock(name)
	must(t, err)
	must(t, l.(lock).f.control("dup", func(fd int) error {
		duplicate, err := unix.Dup(fd)
		t.Cleanup(func() { _ = unix.Close(duplicate) })
		return err
	}))
	must(t, l.Close())
	l, err = OS.Lock(name)
	if err != nil {
		t.Fatalf("closed, but still held by the duplicate: %v", err)
	}
	must(t, l.Close())
}
