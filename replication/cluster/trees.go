package cluster

import (
	"context"
	"log/slog"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
)

// treeValidity records whether the next start may use the stored Merkle trees. They no longer
// describe the readable objects of a database that has corruption. The record is written
// periodically, so that it is there after a crash too.
type treeValidity struct {
	db      *lsm.DB
	replica *replica.Replica
	log     *slog.Logger
}

// corruptionPoll is the interval between checks for corruption.
const corruptionPoll = 10 * time.Second

// watch calls record periodically until ctx is done.
func (v *treeValidity) watch(ctx context.Context) {
	ticker := time.NewTicker(corruptionPoll)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			v.record()
		case <-ctx.Done():
			return
		}
	}
}

// record lets the next start use the persisted Merkle trees, unless the database has
// corruption.
func (v *treeValidity) record() {
	if err := v.replica.SetTreesTrusted(v.db.Metrics().Damaged == 0); err != nil {
		v.log.Warn("cannot record whether the stored Merkle trees are valid for the "+
			"next start", "error", err)
	}
}
