package server

import (
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/netquic"
)

// An unusable certificate is logged once, however long it stays, and the next usable one is loaded.
func TestRenewalLogsErrorOnce(t *testing.T) {
	dir := t.TempDir()
	_, err := netquic.CreateAuthority(dir)
	id, err2 := netquic.LoadCluster(dir, "n1")
	file := filepath.Join(dir, "n1.pem")
	if err := errors.Join(err, err2, os.WriteFile(file, []byte("half a cert"), 0o600)); err != nil {
		t.Fatal(err)
	}
	var log strings.Builder
	keyChanges := 0
	r := renewal{id: id, log: slog.New(slog.NewTextHandler(&log, nil)), onNewKey: func(netquic.Pin) {
		keyChanges++
	}}
	for range 3 {
		r.poll()
	}
	if strings.Count(log.String(), "cannot be used") != 1 {
		t.Errorf("the error was not logged exactly once:\n%s", &log)
	}
	if err := errors.Join(os.Remove(file), netquic.IssueNode(dir, "n1")); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		r.poll()
	}
	if strings.Count(log.String(), "loaded a new certificate") != 1 {
		t.Errorf("the renewal was not logged exactly once:\n%s", &log)
	}
	if keyChanges != 0 {
		t.Error("a key change was reported, although the key is the same")
	}
	err = errors.Join(os.Remove(file), os.Remove(filepath.Join(dir, "n1.key")), netquic.IssueNode(dir, "n1"))
	if err != nil {
		t.Fatal(err)
	}
	for range 3 {
		r.poll()
	}
	if keyChanges != 1 {
		t.Errorf("%d key changes were reported, want 1", keyChanges)
	}
}
