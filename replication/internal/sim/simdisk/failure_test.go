package simdisk

import (
	"errors"
	"testing"

	"kvd/lsm"
)

// Without ErrInDoubt, a sole replica reported a write as refused that then survived its restart.
func TestFailedSyncIsInDoubt(t *testing.T) {
	d := Disk{Failure: Failure{IsReadOnly: true}}
	if err := d.Sync(lsm.Sync); !errors.Is(err, lsm.ErrInDoubt) {
		t.Errorf("got %v", err)
	}
}
