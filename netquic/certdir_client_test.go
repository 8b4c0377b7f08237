package netquic

import (
	"os"
	"path/filepath"
	"testing"
	"time"
)

// A command in a pod has only the CA's Secret, which it cannot write to.
func TestClientOfProvidedAuthoritySignsInMemory(t *testing.T) {
	dir := t.TempDir()
	if _, err := CreateAuthority(dir); err != nil {
		t.Fatal(err)
	}
	if _, err := LoadClient(dir, "kvd-0"); err == nil {
		t.Error("a mistyped name was accepted in an ordinary certificate directory")
	}
	for from, to := range map[string]string{AuthorityCertFile: secretCertFile, authorityKeyFile: secretKeyFile} {
		if err := os.Rename(filepath.Join(dir, from), filepath.Join(dir, to)); err != nil {
			t.Fatal(err)
		}
	}
	id, err := LoadClient(dir, "kvd-0")
	if err != nil {
		t.Fatal(err)
	}
	chain := append(id.authority.certs()[:0:0], id.cert.Leaf)
	if role, name, err := id.authority.check(chain, time.Now()); role != RoleNode || name != "kvd-0" || err != nil {
		t.Errorf("got %s %s, %v", role, name, err)
	}
	if _, err := os.Stat(filepath.Join(dir, "kvd-0.key")); err == nil {
		t.Error("the key was stored")
	}
}
