package netquic

import (
	"os"
	"path/filepath"
	"testing"
)

// TestBootstrapClusterKeepsTheKey checks that a server's pin stays valid when the server becomes a
// cluster node, even if BootstrapCluster runs twice.
func TestBootstrapClusterKeepsTheKey(t *testing.T) {
	dir := t.TempDir()
	standalone, err := EnsureIdentity(dir)
	if err != nil {
		t.Fatal(err)
	}
	first, err := BootstrapCluster(dir, "n1")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(dir, "n1.pem")); err != nil {
		t.Fatal(err)
	}
	again, err := BootstrapCluster(dir, "n1")
	if err != nil {
		t.Fatal(err)
	}
	if first.Pin() != standalone.Pin() || again.Pin() != standalone.Pin() || first.ID() != again.ID() {
		t.Errorf("pins %v, %v, %v; authorities %x, %x", standalone.Pin(), first.Pin(), again.Pin(),
			first.ID(), again.ID())
	}
}
