package client

import (
	"errors"
	"testing"

	"kvd/lsm/kv"
	"kvd/replication/wire"
)

// A full disk on a standalone node fails a write immediately, because no other node could accept
// it.
func TestStandaloneDiskFullIsNotRetried(t *testing.T) {
	writes := 0
	c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
		if op.Kind == wire.KindRing {
			return wire.AppendError(nil, &wire.MessageError{Kind: op.Kind, Reason: "there is none"})
		}
		writes++
		return wire.AppendOpWriteError(nil, kv.ErrDiskFull)
	}}}, "a")
	if _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); !errors.Is(err, kv.ErrDiskFull) {
		t.Error(err)
	}
	if writes != 1 {
		t.Errorf("the write was tried %d times", writes)
	}
}
