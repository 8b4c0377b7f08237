package core

import (
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

const (
	cacheFullInterval = 100 * time.Millisecond // between two announcements
	cacheFullLifetime = 500 * time.Millisecond // for which a peer relies on one
)

// FullCaches records the members whose eviction is behind. Such a member tells the others, and the
// member that receives a write from a client delays it while that holds for an owner of the key.
// A replica or a partition leader must not delay a write itself: its peers would take it for slow
// and replace it as the leader, which leaves writes in doubt.
type FullCaches struct {
	// IsOwnFull says that this node's eviction is behind. cluster.Cluster sets it before each
	// tick. While writes arrive, a tick is due at least every controlInterval.
	IsOwnFull atomic.Bool
	next      time.Duration // the earliest time of this node's next announcement

	anyUntil atomic.Int64 // the latest of until
	until    sync.Map     // time.Duration by ring.NodeID
}

// tick announces that this node's cache is full, and returns when it needs the next tick. While all
// writers wait, there may be no other step before the announcement lapses.
func (f *FullCaches) tick(e *env.Env, hasCaches bool) time.Duration {
	if !hasCaches || !f.IsOwnFull.Load() {
		return env.Never
	}
	if e.Now.Since < f.next {
		return f.next
	}
	f.next = e.Now.Since + cacheFullInterval
	for _, m := range e.Place.Members {
		if m.ID != e.Self && m.State != ring.Lost {
			e.Send(m.ID, env.ClassRequest, &env.Message{Kind: env.MsgCacheFull})
		}
	}
	return f.next
}

// announced records a peer's announcement that its cache is full.
func (f *FullCaches) announced(from ring.NodeID, now time.Duration) {
	f.until.Store(from, now+cacheFullLifetime)
	f.anyUntil.Store(int64(now + cacheFullLifetime))
}

// AnyUntil returns the time until which the cache of some peer counts as full, or 0 if none has
// ever been full. It takes no lock, because it precedes every request.
func (f *FullCaches) AnyUntil() time.Duration { return time.Duration(f.anyUntil.Load()) }

// Until is AnyUntil for one peer.
func (f *FullCaches) Until(id ring.NodeID) time.Duration {
	stored, _ := f.until.Load(id)
	until, _ := stored.(time.Duration)
	return until
}
