package filecache

import (
	"errors"
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"kvd/lsm/vfs"
	"kvd/sstable/rcu"
)

func TestFaultInAMappingIsAnError(t *testing.T) {
	if !hasAddressSpace() {
		t.Skip("files are not mapped")
	}
	path := filepath.Join(t.TempDir(), "table")
	if err := os.WriteFile(path, make([]byte, 1<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	file, err := vfs.OS.Open(path)
	if err != nil {
		t.Fatal(err)
	}
	m := mapping{readers: new(rcu.Domain)}
	m.create(file)
	defer m.close()
	if err := errors.Join(file.Close(), os.Truncate(path, 0)); err != nil {
		t.Fatal(err)
	}
	if n, err := m.readAt(make([]byte, 4096), 1<<19, nil); n != 0 || err != syscall.EIO {
		t.Errorf("%d bytes, %v", n, err)
	}
}
