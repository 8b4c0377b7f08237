package commands

import (
	"os"
	"path/filepath"
	"testing"
)

func TestInviteUsesRootForKeysThatTheServiceCannotRead(t *testing.T) {
	dir, self := t.TempDir(), uint32(os.Geteuid())
	if !ownsKeys(self, dir, "n2") || ownsKeys(self+1, dir, "n2") {
		t.Fatal("the owner of an empty directory must decide")
	}
	if self != 0 {
		t.Skip("only root can change the owner of a file")
	}
	const service = 1
	if err := os.Chown(dir, service, -1); err != nil {
		t.Skip(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "n2.key"), nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if ownsKeys(service, dir, "n2") || !ownsKeys(service, dir, "n3") {
		t.Error("only the invitation of n2 needs root")
	}
}
