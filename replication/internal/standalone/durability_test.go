package standalone

import (
	"testing"

	"kvd/lsm"
	"kvd/replication/wire"
)

func TestSyncedPutSurvivesPowerLoss(t *testing.T) {
	put := &wire.Request{Kind: wire.KindPut, Key: []byte("k"), Value: []byte("v"), Durability: lsm.Sync}
	testWriteIsSynced(t, put.Key, func(s *Store) error { return s.Write(t.Context(), put) })
}
