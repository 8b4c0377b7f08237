package server

import (
	"os"
	"path/filepath"
	"testing"

	"kvd/lsm"
)

// A member whose data directory is still being restored must not be rejected as having no data.
func TestMemberStartsDuringRestore(t *testing.T) {
	dir, tls := t.TempDir(), t.TempDir()
	for name, text := range map[string]string{
		filepath.Join(dir, lsm.RestoringName): "", filepath.Join(tls, bootstrapMarker): "n1 127.0.0.1:1\n",
		filepath.Join(tls, "ca.pem"): "",
	} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	s := newSettings(Config{Dir: dir, TLSDir: tls, ID: "n1"})
	if err := s.checkOrigin(); err != nil {
		t.Error(err)
	}
}
