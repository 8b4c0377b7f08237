package backup_test

import (
	"context"
	"errors"
	"strings"
	"testing"

	"kvd/lsm/backup"
)

func TestCanceledSaveDBStopsItsCheckpoint(t *testing.T) {
	d := newDatabase(t)
	d.write(0, 10)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := backup.SaveDB(ctx, newMemory(), d.db, nil)
	if !errors.Is(err, context.Canceled) || !strings.Contains(err.Error(), "create checkpoint") {
		t.Errorf("got %v", err)
	}
}
