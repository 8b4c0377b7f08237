package daemon

import (
	"os"
	"path/filepath"
	"testing"

	"kvd/netquic"
)

func TestLocalJoinKeepsTheUsersInvitation(t *testing.T) {
	var s serveSettings
	s.Dir, s.ID = t.TempDir(), "n2"
	seed, file := t.TempDir(), filepath.Join(s.Dir, "tls", "n2.invite")
	if _, err := netquic.CreateAuthority(seed); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(filepath.Dir(file), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(file, []byte("mine"), 0o600); err != nil {
		t.Fatal(err)
	}

	if err := s.takeCertificates(seed, []string{"127.0.0.1:1"}); err != nil {
		t.Error(err)
	}
	if b, err := os.ReadFile(file); string(b) != "mine" {
		t.Errorf("the file has %q: %v", b, err)
	}
}
