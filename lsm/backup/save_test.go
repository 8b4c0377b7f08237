package backup

import (
	"context"
	"errors"
	"testing"
	"testing/iotest"
)

// TestCancelledSaveReadsNoMore: nobody waited for the backup any more, and each table that was left
// was read from end to end all the same.
func TestCancelledSaveReadsNoMore(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	log := iotest.ErrReader(errors.New("it is read"))
	err := new(upload).hashFile(ctx, &File{Name: "000001.wal"}, log)
	if !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
}
