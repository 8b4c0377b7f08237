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
	lastError := 0 // keys
	r := renewal{id: id, log: slog.New(slog.NewTextHandler(&log, nil)), onNewKey: func(netquic.Pin) {
		lastError++
	}}
	for range 3 {
		r.poll()
	}
	if strings.Count(log.String(), "cannot be used") != 1 {
		t.Errorf("not told once:\n%s", &log)
	}
	if err := errors.Join(os.Remove(file), netquic.IssueNode(dir, "n1")); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		r.poll()
	}
	if strings.Count(log.String(), "loaded a new certificate") != 1 {
		t.Errorf("not renewed once:\n%s", &log)
	}
	if lastError != 0 {
		t.Error("it has the same key, and clients were told another one")
	}
	err = errors.Join(os.Remove(file), os.Remove(filepath.Join(dir, "n1.key")), netquic.IssueNode(dir, "n1"))
	if err != nil {
		t.Fatal(err)
	}
	for range 3 {
		r.poll()
	}
	if lastError != 1 {
		t.Errorf("clients were told %d times of another key", lastError)
	}
}
