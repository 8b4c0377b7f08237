package backup

import (
	"context"
	"errors"
	"testing"
	"testing/iotest"
)

// A cancelled Save does not read the remaining SSTables.
func TestCancelledSaveReadsNoMore(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	log := iotest.ErrReader(errors.New("it is read"))
	err := new(upload).hashFile(ctx, &File{Name: "000001.wal"}, log)
	if !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}
