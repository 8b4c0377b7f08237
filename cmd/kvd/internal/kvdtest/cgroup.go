package kvdtest

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"
)

// NewMemoryCgroup creates a child of the test's own cgroup, limits its memory to the given bytes,
// and returns its directory. That needs Linux and root. The processes in it must end before the
// cleanup removes it.
func NewMemoryCgroup(t testing.TB, bytes int64) (string, error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}

	// Try the layout of cgroup v1 first, and then that of v2.
	root := "/sys/fs/cgroup/memory"
	limit := "memory.limit_in_bytes"
	swap := "memory.swappiness"
	path := regexp.MustCompile(`(?m)^\d+:memory:(.*)$`).FindSubmatch(own)
	if path == nil {
		root = "/sys/fs/cgroup"
		limit = "memory.max"
		swap = "memory.swap.max"
		path = regexp.MustCompile(`(?m)^0::(.*)$`).FindSubmatch(own)
	}

	if path == nil {
		return "", fmt.Errorf("the test is in no memory cgroup: %q", own)
	}

	dir, err := os.MkdirTemp(filepath.Join(root, string(path[1])), "kvd-test-")
	if err != nil {
		return "", err
	}

	t.Cleanup(func() {
		// A cgroup stays busy for a moment after its last process has exited.
		if err := Retry(10*time.Second, func() error { return os.Remove(dir) }); err != nil {
			t.Error(err)
		}
	})

	if _, err := os.Stat(filepath.Join(dir, limit)); err != nil {
		return "", err
	}
	if err := os.WriteFile(filepath.Join(dir, limit), fmt.Append(nil, bytes), 0); err != nil {
		return "", err
	}
	_ = os.WriteFile(filepath.Join(dir, swap), []byte("0"), 0) // absent on a kernel without swap
	return dir, nil
}
