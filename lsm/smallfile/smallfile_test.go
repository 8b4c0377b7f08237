package smallfile

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestFileWithoutAnEndIsRefused(t *testing.T) {
	if _, err := os.Stat("/dev/zero"); err != nil {
		t.Skip(err)
	}
	if _, err := Read("/dev/zero"); err == nil || !strings.Contains(err.Error(), "limit of 16777216 bytes") {
		t.Error(err)
	}
}

func TestLimitIsExact(t *testing.T) {
	path := filepath.Join(t.TempDir(), "f")
	if _, err := Read(path); !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("a missing file: %v", err)
	}
	if err := os.WriteFile(path, []byte("abc"), 0o600); err != nil {
		t.Fatal(err)
	}
	if b, err := ReadAtMost(path, 3); string(b) != "abc" || err != nil {
		t.Errorf("at the limit: %q, %v", b, err)
	}
	if b, err := ReadAtMost(path, 2); b != nil || err == nil {
		t.Errorf("beyond the limit: %q, %v", b, err)
	}
}
