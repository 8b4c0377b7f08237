package quorum

import (
	"bytes"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// fetchOp reads one key of a write from the other owners, before the local write. Three kinds of
// writes depend on what the coordinator may have missed:
//
//   - A write whose causal context is ahead of the local object could not replace its client's
//     previous write; see version.Context. The local write merges what the owners have.
//   - The repeat of a put must not undo a delete that has followed its first attempt; see
//     replica.ErrDeletedMeanwhile.
//   - A change of expiry needs the value that its client has read, and merges it likewise.
//
// A majority has every write that a quorum has acknowledged. A write that can succeed without a
// majority waits only briefly for it, and any other is refused without one. A sloppy write
// also reads the fallback replicas, which alone may have what a sloppy read has returned.
type fetchOp struct {
	put     *putOp // not registered until all of its keys have been fetched
	id      uint64
	key     []byte
	began   time.Duration
	waiting []ring.NodeID
	stale   []ring.NodeID // those of waiting that had another partition epoch
	missing int           // further responses, after which one is from every majority
	limit   time.Duration // until when a write that needs a majority waits for it
	alarm   env.Alarm
}

// fetchState is the part of a putOp that its fetchOps share.
type fetchState struct {
	pending   int            // keys that are still being read
	merged    version.Object // the responses, if the local write merges them
	isDeleted bool           // an owner has a tombstone from after the first attempt
	isPartial bool           // a majority was needed, and has not responded
}

// fetch reads the keys of the write from the other owners, and then begins it. A delete needs that
// only for its context.
func (p *putOp) fetch(e *env.Env) {
	p.fetched = &fetchState{pending: 1} // held until all reads have been sent
	if !p.op.Tombstone || len(p.seen.Unread) > 0 {
		p.fetchKey(e, p.op.Key)
	}
	for _, w := range p.op.Others {
		if !w.Tombstone {
			p.fetchKey(e, w.Key)
		}
	}
	p.keyFetched(e)
}

func (p *putOp) fetchKey(e *env.Env, key []byte) {
	owners := e.Place.Owners(p.part)
	f := &fetchOp{put: p, id: e.NewID(), key: key, began: e.Now.Since,
		missing: (len(owners) + 1) / 2}
	if e.Place.Owns(e.Self, p.part) && p.mode.readsCount(p.part, p.op.Sloppy) {
		f.missing--
	}

	slowest := time.Duration(0)
	for _, id := range p.mode.readOrder(nil, p.part, isStrict(e, &p.op)) {
		if id != e.Self {
			f.waiting = append(f.waiting, id)
			slowest = max(slowest, e.HedgeDelay(id))
			f.query(e, id)
		}
	}
	if len(f.waiting) == 0 {
		return
	}

	halfTime := (e.Now.Since + p.deadline) / 2
	if p.need > len(owners)/2 && !p.op.Sloppy {
		f.limit = halfTime
	}
	p.fetched.pending++
	e.Begin(f.id, f)
	f.alarm.Set(e, f.id, min(e.Now.Since+env.SilentAfter+slowest, halfTime))
}

func (f *fetchOp) query(e *env.Env, owner ring.NodeID) {
	e.Send(owner, env.ClassRequest, &env.Message{Kind: env.MsgRead, ID: f.id, Key: f.key,
		Flags: sloppyFlag(e, f.put.op.Sloppy)})
}

// ReadAcked implements readWaiter.
func (f *fetchOp) ReadAcked(e *env.Env, from ring.NodeID, m *env.Message) {
	if !slices.Contains(f.waiting, from) {
		return // a duplicate
	}
	// If the partition epochs differ, the two nodes are exchanging the topology.
	if m.Ack == env.AckStale && e.Now.Since+recheckPause < f.limit {
		if !slices.Contains(f.stale, from) {
			f.stale = append(f.stale, from)
		}
		f.alarm.Set(e, f.id, e.Now.Since+recheckPause)
		return
	}
	f.waiting = env.Without(f.waiting, from)

	p := f.put
	theirs, err := version.DecodeObject(bytes.Clone(m.Object))
	isRead := m.Ack == env.AckOK && (err == nil || len(m.Object) == 0)
	if isRead && e.Place.Owns(from, p.part) {
		f.missing--
	}
	if len(p.seen.Unread) > 0 || p.op.OnlyExpiry {
		p.fetched.merged = version.Merge(p.fetched.merged, theirs, e.Config.Policy(f.key))
	}
	isPut := !p.op.Tombstone || !bytes.Equal(f.key, p.op.Key)
	isRepeat := p.op.FirstSent != 0 && !p.op.OnlyExpiry
	if isPut && isRepeat && theirs.HasTombstoneAfter(p.op.FirstSent, p.seen) {
		p.fetched.isDeleted = true
	}

	if len(f.waiting) == 0 || (f.missing <= 0 && !p.needsFurtherOwners()) {
		f.end(e)
	}
}

// needsFurtherOwners reports whether the responses so far lack what the causal context names.
func (p *putOp) needsFurtherOwners() bool {
	if !p.op.OnlyExpiry {
		return p.seen.IsAheadOf(p.fetched.merged)
	}
	isMissing := func(d version.Dot) bool { return !p.fetched.merged.Clock.Covers(d) }
	return slices.ContainsFunc(p.seen.Clock, isMissing)
}

// Wake gives up on the owners that have not responded, unless the write cannot do without them.
func (f *fetchOp) Wake(e *env.Env) {
	if !f.alarm.IsDue(e) {
		return // an earlier alarm has replaced this one
	}

	f.put.warnForwarderIfCutOff(e)
	isLost := func(id ring.NodeID) bool { return e.IsResponseLost(id, f.began) }
	f.waiting = slices.DeleteFunc(f.waiting, isLost)
	if f.missing > 0 && len(f.waiting) >= f.missing && e.Now.Since < f.limit {
		for _, id := range f.stale {
			f.query(e, id)
		}
		f.stale = nil
		f.alarm.Set(e, f.id, min(e.Now.Since+env.SilentAfter, f.limit))
		return
	}
	f.end(e)
}

func (f *fetchOp) end(e *env.Env) {
	e.End(f.id)
	if f.limit != 0 && f.missing > 0 {
		f.put.fetched.isPartial = true
	}
	f.put.keyFetched(e)
}

// keyFetched begins the write after the last of its keys.
func (p *putOp) keyFetched(e *env.Env) {
	p.fetched.pending--
	if p.fetched.pending > 0 {
		return
	}
	if p.fetched.isDeleted {
		p.refuseRepeat(e, replica.ErrDeletedMeanwhile)
		return
	}
	if p.fetched.isPartial {
		p.refuseAsUnavailable(e)
		return
	}

	// The write must get a later timestamp than what it merges, and time has passed.
	p.newest = max(p.newest, p.fetched.merged.MaxStamp())
	if ok := p.chooseCeiling(e); ok {
		p.begin(e)
	}
}
