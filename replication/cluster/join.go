package cluster

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/node"
	"kvd/replication/ring"
)

// ClaimJoiner claims an empty database for a node that is about to join a cluster, so that the node
// uses the same ID if it has to retry. isEmpty reports that the node has stored no data yet; until
// it has, another node may claim the database. ClaimJoiner fails if the database belongs to another
// member or to a standalone node.
func ClaimJoiner(db *lsm.DB, self ring.NodeID) (isEmpty bool, err error) {
	_, owned := errors.AsType[*ring.OwnedError](node.CheckUnowned(db))
	isEmpty = lacks(db, replica.IncarnationKey)
	// A member has claimed the database, but has never started on it, so the claim may be replaced.
	if owned && isEmpty {
		var b lsm.Batch
		b.Put(replica.IdentityKey, []byte(self))
		return true, db.Apply(&b, lsm.Sync)
	}
	if _, err = standalone.ClaimForCluster(db, self); err == nil {
		err = replica.EngineStore{DB: db}.Sync(lsm.Sync)
	}
	return isEmpty, err
}

// HasMemberList reports whether the node has started on this database with Options.Placement, or
// with later members, rather than only with the first topology that it was given.
func HasMemberList(db *lsm.DB) bool { return !lacks(db, replica.PlacementKey) }

// lacks reports whether db certainly has no such key.
func lacks(db *lsm.DB, key []byte) bool {
	_, err := db.Get(key)
	return errors.Is(err, lsm.ErrNotFound)
}
