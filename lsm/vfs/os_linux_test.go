package vfs

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"
)

func TestIsLastReferenceNeedsNoNameAndNoOtherReader(t *testing.T) {
	dir := t.TempDir()
	var volume unix.Statfs_t
	if unix.Statfs(dir, &volume) != nil || volume.Type != unix.EXT4_SUPER_MAGIC {
		t.Skip("the temporary directory is not on ext4")
	}
	name := filepath.Join(dir, "file")
	f, err := OS.Create(name)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	expect := func(state string, err error, want bool) {
		t.Helper()
		if got := IsLastReference(f); got != want || err != nil {
			t.Fatalf("%s: %v, %v", state, got, err)
		}
	}
	expect("linked", nil, false)
	reader, err := os.Open(name)
	expect("linked and open elsewhere", err, false)
	expect("open elsewhere", os.Remove(name), false)
	expect("neither", reader.Close(), true)
}

func TestResidencyIsTrustedOnlyForLocalFiles(t *testing.T) {
	for _, volumeType := range []uint32{unix.FUSE_SUPER_MAGIC, unix.NFS_SUPER_MAGIC,
		unix.SMB2_SUPER_MAGIC, unix.CIFS_SUPER_MAGIC} {
		if !isServed(volumeType) {
			t.Errorf("%#x counts as local", volumeType)
		}
	}
	if isServed(unix.EXT4_SUPER_MAGIC) || isServed(unix.XFS_SUPER_MAGIC) {
		t.Error("a local file system counts as served")
	}
}

// To a process that may not write to a file, mincore reports every page as cached. That includes
// root in a user namespace to which the owner of the file does not belong.
func TestResidencyOfAnotherUsersFileIsNotTrusted(t *testing.T) {
	const variable = "KVD_TEST_FOREIGN_FILE"
	if name := os.Getenv(variable); name != "" {
		f, err := osFS{}.openFile(name, os.O_RDONLY)
		if err != nil || f.ReportsResidency() {
			t.Errorf("mincore is trusted, or %v", err)
		}
		return
	}

	name := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(name, make([]byte, 8192), 0o600); err != nil {
		t.Fatal(err)
	}
	if os.Chmod(name, 0o644) != nil || os.Chown(name, 12345, 12345) != nil {
		t.Skip("the test needs root")
	}
	root := []syscall.SysProcIDMap{{Size: 1}}
	child := exec.Command("/proc/self/exe", "-test.run=^"+t.Name()+"$")
	child.Env = append(os.Environ(), variable+"="+name)
	child.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWUSER, UidMappings: root,
		GidMappings: root}
	if output, err := child.CombinedOutput(); child.ProcessState == nil {
		t.Skipf("no user namespace: %v", err)
	} else if err != nil {
		t.Errorf("%s", output)
	}
}
