package netquic

import (
	"os"
	"path/filepath"
	"testing"
)

// TestFoundClusterKeepsTheKey checks that a server's pin stays valid when the server becomes a
// cluster node, even if FoundCluster runs twice.
func TestFoundClusterKeepsTheKey(t *testing.T) {
	dir := t.TempDir()
	alone, err := EnsureIdentity(dir)
	if err != nil {
		t.Fatal(err)
	}
	first, err := FoundCluster(dir, "n1")
	if err != nil {
		t.Fatal(err)
	}
	if err := os.Remove(filepath.Join(dir, "n1.pem")); err != nil {
		t.Fatal(err)
	}
	again, err := FoundCluster(dir, "n1")
	if err != nil {
		t.Fatal(err)
	}
	if first.Pin() != alone.Pin() || again.Pin() != alone.Pin() || first.ID() != again.ID() {
		t.Errorf("pins %v, %v, %v; authorities %x, %x", alone.Pin(), first.Pin(), again.Pin(),
			first.ID(), again.ID())
	}
}
