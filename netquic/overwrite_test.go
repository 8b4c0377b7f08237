package netquic

import (
	"errors"
	"os"
	"path/filepath"
	"testing"

	"kvd/cmd/kvprove/testform"
)

func TestIdentityDoesNotReplaceLinksToAMissingVolume(t *testing.T) {
	testform.SkipWindows(t, "it creates symbolic links")
	for _, name := range []string{secretFile, keyFile, CertFile} {
		dir := t.TempDir()
		link := filepath.Join(dir, name)
		if err := os.Symlink(filepath.Join(dir, "unmounted", name), link); err != nil {
			t.Fatal(err)
		}
		_, err := EnsureIdentity(dir)
		if _, linkErr := os.Readlink(link); err == nil || linkErr != nil {
			t.Errorf("%s: %v; the link: %v", name, err, linkErr)
		}
	}
}

func TestKnownNodesFileStaysALink(t *testing.T) {
	testform.SkipWindows(t, "it creates symbolic links")
	file, link := filepath.Join(t.TempDir(), "file"), filepath.Join(t.TempDir(), "link")
	err := errors.Join(os.WriteFile(file, nil, 0o600), os.Symlink(file, link), Remember(link, "a:1", Pin{1}))
	if err != nil {
		t.Fatal(err)
	}
	if b, err := os.ReadFile(file); len(b) == 0 {
		t.Errorf("the target of the link has no pin: %v", err)
	}
}
