package tier

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"
)

// A writeback error must be reported when it occurs, because the final sync does not report it again.
func TestWritebackErrorIsReported(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "object"))
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(startWriteback(f, 0, 10), awaitWriteback(f, 0, 10), f.Close()); err != nil {
		t.Error(err)
	}
	if err := startWriteback(f, 0, 10); !errors.Is(err, unix.EBADF) {
		t.Errorf("a file that is closed: %v", err)
	}
	if err := awaitWriteback(f, 0, 10); !errors.Is(err, unix.EBADF) {
		t.Errorf("a file that is closed: %v", err)
	}
}
