package backup

import (
	"context"
	"errors"
	"testing"
)

// A cancelled Save does not read the remaining SSTables.
func TestCancelledSaveReadsNoMore(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	u := &upload{diskSlot: make(chan struct{}, 1)}
	err := u.examine(ctx, &File{Name: "000001.wal"}, nil) // a read would panic
	if !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}
