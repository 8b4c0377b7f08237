package mirror

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file turns the tasks of one hash tag into transactions for the target. A task is the
// comparison of one key (see copier.go). In a linearizable bucket, tasks are held until all those
// of their tag can be written together; see held.go.
//
// A large Redis collection is stored as a root, which is the user's key, and hidden parts. One
// part, the owner record, names the root. The sweeper, a background task of a node, deletes parts
// that have no root. See the type collections, and package hashpages.

const (
	// expiryMargin is how long before its expiry a value is no longer written. If it expired on the
	// way, the target would refuse the whole transaction.
	expiryMargin = 250 * time.Millisecond
	// maxReplacedBytes limits the values that the target reads for the checks of a transaction.
	maxReplacedBytes = 64 << 20
)

// plan divides the tasks of one hash tag into transactions, which must run in order. isAtomic means
// that all changes that clients can see are in one transaction. Any others only write or delete
// parts that no root refers to.
func plan(tasks []*task) (txns [][]*task, isAtomic bool) {
	changed := differing(tasks)
	if len(changed) == 0 {
		return nil, true
	}

	// If everything fits into one transaction, it includes the keys that are equal on both sides.
	// They are only checked, which detects a second mirror process that has changed only those
	// keys.
	txns = divide(tasks)
	if len(txns) == 1 {
		return txns, true
	}

	// Clients reach a part only through its root. The parts of a new collection can therefore be
	// written before the visible changes, and those of a dropped one deleted afterwards. The maps
	// hold the owner records of the collections that have a root in the target before and after the
	// writes.
	before := map[string]bool{}
	after := map[string]bool{}
	for _, t := range tasks {
		before[t.target.owner] = true
		after[ownerOfRoot(t.key, t.source)] = true
	}

	var added, visible, dropped []*task
	for _, t := range changed {
		switch owner := ownerOfPart(t.key); {
		case owner == "" || (before[owner] && after[owner]):
			visible = append(visible, t)
		case after[owner]:
			added = append(added, t)
		default:
			dropped = append(dropped, t)
		}
	}
	txns = divide(visible)
	return slices.Concat(divide(added), txns, divide(dropped)), len(txns) <= 1
}

func differing(tasks []*task) []*task {
	return slices.DeleteFunc(slices.Clone(tasks), func(t *task) bool { return !t.differs })
}

// divide sorts tasks, and cuts them into the largest transactions that a cluster accepts.
func divide(tasks []*task) (txns [][]*task) {
	slices.SortFunc(tasks, func(a, b *task) int {
		return cmp.Or(cmp.Compare(rankOf(a), rankOf(b)), bytes.Compare(a.key, b.key))
	})
	for len(tasks) > 0 {
		n := 0
		size := 0
		replaced := 0
		for ; n < min(len(tasks), wire.MaxTxnKeys); n++ {
			size += tasks[n].txnBytes()
			replaced += tasks[n].target.bytes
			if n > 0 && (size > wire.MaxTxnBytes || replaced > maxReplacedBytes) {
				break
			}
		}
		txns = append(txns, tasks[:n])
		tasks = tasks[n:]
	}

	return txns
}

// rankOf orders the writes of a tag. The ranks are:
//
//   - 0 for idempotency records, which hold the results of requests for their retries. A record
//     does not store the versions of the request's writes, so a retry reports the versions just
//     below that of the record; see writeResultsOf in package client. In the target, those are not
//     the real versions. Writing the record first keeps them from matching the versions of values
//     that are written later.
//   - 1 for parts that are written. The owner record sorts first among them, as it must, because
//     the sweeper finds the parts through it.
//   - 2 for ordinary keys, roots, and deleted parts other than owner records.
//   - 3 for deleted owner records, which must outlast their parts for the same reason.
func rankOf(t *task) int {
	switch {
	case ring.IsIdempotencyRecord(t.key):
		return 0
	case hashpages.IsPart(t.key) && len(t.want) > 0:
		return 1
	case ownerOfPart(t.key) != string(t.key):
		return 2
	}
	return 3
}

// txnBytes returns what the task adds to the size of a transaction.
func (t *task) txnBytes() int {
	if !t.differs {
		return len(t.key)
	}
	return 2*len(t.key) + bytesOf(*t.source)
}

// wantAt returns the values of the source, without those that expire within expiryMargin by the
// target's clock.
func (t *task) wantAt(now time.Time) []value {
	return valuesOf(*t.source, t.target.clockAt(now).Add(expiryMargin))
}

// decide sets want and differs in the tasks of one hash tag. It compares the two sides at the given
// time, because values may have expired while the tasks were held.
func decide(tasks []*task, now time.Time) {
	hasNewParts := map[string]bool{} // by owner record: a part is written or deleted
	for _, t := range tasks {
		t.want = t.wantAt(now)
		isGone := len(t.want) == 0 && t.target.isAbsentAt(now)
		t.differs = t.isInDoubt || (!isGone && digestOfRead(*t.source) != t.target.digest)
		if owner := ownerOfPart(t.key); owner != "" && t.differs {
			hasNewParts[owner] = true
		}
	}
	// Readers of a collection detect a change of its parts by the version of its root, so the root
	// is rewritten even if it is equal.
	for _, t := range tasks {
		t.differs = t.differs || hasNewParts[t.target.owner]
	}
}

// txnOf returns the transaction that writes the tasks that differ. It is conditional: it fails if
// the key of any task has changed in the target since the mirror read it.
func txnOf(tasks []*task, now time.Time) (txn client.Txn) {
	for _, t := range tasks {
		check := client.Check{Key: t.key, If: client.IfRevision(t.target.revision)}
		// A revision is like a version, but an absent key has one too. It cannot serve as the
		// condition for an absent key in two cases. If the read found a value (its digest is not
		// 0), that value has expired since, which has changed the revision. If the read is old, the
		// nodes may have forgotten the revision.
		isOld := now.Sub(t.target.receivedAt) > maxEventAge
		if t.target.isAbsentAt(now) && (isOld || t.target.digest != 0) {
			check.If = client.IfAbsent
		}

		txn.Checks = append(txn.Checks, check)
		switch {
		case !t.differs: // the key is only checked
		case len(t.wantAt(now)) == 0:
			txn.Writes = append(txn.Writes, client.TxnWrite{Key: t.key, Delete: true})
		default:
			txn.Writes = append(txn.Writes,
				client.TxnWrite{Key: t.key, Value: t.want[0].data, Expires: t.want[0].expires})
		}
	}

	return txn
}
