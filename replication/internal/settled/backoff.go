package settled

import (
	"sync/atomic"
	"time"

	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// Backoff spares keys that are seldom settled a futile round trip before their ordinary read: hot
// keys, large values, and the records that a new owner has copied. After each consecutive miss, a
// group of leaves skips about twice as many attempts. It is safe for concurrent use; a lost update
// only changes which attempts are made.
type Backoff struct {
	groups [ring.Partitions][groupsPerPartition]atomic.Uint32 // misses<<8 | attempts to skip
	// copiers has the number of a peer whose copies have unsettled a key of each partition, or 0.
	copiers     [ring.Partitions]atomic.Uint32
	pausedUntil atomic.Int64 // a time.Duration
}

const (
	groupsPerPartition = 16
	maxMisses          = 7
)

func (b *Backoff) groupOf(l replica.Leaf) *atomic.Uint32 {
	return &b.groups[l.Part][l.Index%groupsPerPartition]
}

// skips reports whether the next read of a leaf should make no attempt.
func (b *Backoff) skips(l replica.Leaf, now time.Duration) bool {
	if int64(now) < b.pausedUntil.Load() {
		return true
	}
	group := b.groupOf(l)
	state := group.Load()
	if uint8(state) > 0 {
		group.Store(state - 1)
	}
	return uint8(state) > 0
}

// note records the outcome of an attempt.
func (b *Backoff) note(l replica.Leaf, isSettled bool) {
	switch group := b.groupOf(l); {
	case !isSettled:
		misses := min(group.Load()>>8+1, maxMisses)
		group.Store(misses<<8 | (1<<(misses-1) - 1))
	case group.Load() != 0:
		group.Store(0)
	}
}

// noteCopy records an attempt that has failed because a record may be a copy, which it stays until
// it is written. The next attempts avoid the owner that has it, or are skipped if they cannot.
func (b *Backoff) noteCopy(l replica.Leaf, owner ring.NodeID, isLocal bool) {
	if isLocal {
		b.groupOf(l).Store(maxMisses<<8 | (1<<(maxMisses-1) - 1))
		return
	}
	b.copiers[l.Part].Store(owner.Number())
	b.note(l, false)
}

// avoids reports whether another owner is more likely to settle the keys of a partition.
func (b *Backoff) avoids(part ring.Partition, owner ring.NodeID) bool {
	copier := b.copiers[part].Load()
	return copier != 0 && copier == owner.Number()
}

// slowProbe is a wait for the local disk during which a leaf is likely to change. The read would
// then have to wait in the same queue again.
const slowProbe = 50 * time.Millisecond

// pause skips all attempts for a while, because a probe is slow.
func (b *Backoff) pause(now time.Duration) { b.pausedUntil.Store(int64(now + time.Second)) }
