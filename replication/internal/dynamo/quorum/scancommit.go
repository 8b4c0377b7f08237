package quorum

import (
	"bytes"
	"errors"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file makes a scan see the acknowledged transactions of linearizable buckets.
//
// Each partition has a commit record, a reserved key that lists the writes of recent transactions.
// A transaction is acknowledged once its writes are in that record, and before they are stored
// under their own keys; see package cas. The pages of a scan could thus miss them, so the scan also
// reads the commit record from its replicas, and takes the latest one.
//
// For any acknowledged write, the latest record of a majority either contains the write, or was
// proposed after a majority had stored the write under its key. The pages are therefore complete
// together with that record, provided that they were read after it was proposed.
//
// To save a round trip, the record and the pages are requested together. The pages are read again
// unless this node had seen the same record before it requested them.
//
// An intent in the record may belong to a transaction that has been acknowledged in another
// partition; see package twophase. The scan waits until the intents of the first record that it
// reads have ended. Later ones were prepared after it began.
//
// The commit record also has the partition's floors. A floor makes all older records of a set of
// keys count as deleted, as a flush requires; see package floor. Their field Changes counts how
// often one has been raised.

// scanCommit is what a scanOp knows of the commit record.
type scanCommit struct {
	isWanted bool       // the replicas are asked for it together with their pages
	known    cas.At     // position of the record that this node had seen before the scan
	latest   cas.Record // the latest record among the responses
	waits    int        // calls of awaitLeader
	intents  []uint64   // the IDs of those that the scan waits for
	// hasIntents is set once intents has been taken from the first record.
	hasIntents bool
}

// linearizableRange reports whether some keys in [lower, upper) are in a linearizable bucket, and
// whether all are in one such bucket. An empty upper means no bound.
func linearizableRange(rules *ring.Rules, lower, upper []byte) (some, all bool) {
	for _, name := range rules.Buckets() {
		if rules.Rule(name).Policy != version.Linearizable {
			continue
		}
		first, end := name+"/", name+"0" // '0' follows '/'
		if string(lower) >= first && len(upper) > 0 && string(upper) <= end {
			return true, true
		}
		overlaps := string(lower) < end && (len(upper) == 0 || string(upper) > first)
		some = some || overlaps || name == "" // the unnamed bucket has keys in any range
	}
	return some, false
}

// mayLackRecords reports whether this replica must not serve a scan of a range, because the range
// is in a linearizable bucket and the local Paxos acceptor cannot vote. It may then lack
// acknowledged writes, which it has lost or has not received yet.
func (qm *Mode) mayLackRecords(part ring.Partition, lower, upper []byte) bool {
	if qm.env.Replica.CanVote(part) {
		return false
	}
	_, all := linearizableRange(qm.env.Replica.Rules(), lower, upper)
	return all
}

// requestCommit requests the commit record with an ordinary read.
func (s *scanOp) requestCommit(e *env.Env, p *page) {
	p.awaitsCommit = true
	key := cas.CommitKey(s.op.Part)
	if p.node != e.Self {
		e.Send(p.node, env.ClassRequest, &env.Message{Kind: env.MsgRead, ID: s.id, Key: key,
			Flags: sloppyFlag(e, s.wantsSloppy)})
		return
	}
	e.Do(&replica.Work{Kind: replica.WorkRead, For: env.ForScan, ID: s.id, Part: s.op.Part,
		Key: key})
}

// ReadAcked handles the commit record of a replica.
func (s *scanOp) ReadAcked(e *env.Env, from ring.NodeID, m *env.Message) {
	p := s.pageOf(from)
	if p == nil || !p.awaitsCommit || p.state == queryFailed {
		return
	}

	var o version.Object
	ack := m.Ack
	if len(m.Object) > 0 {
		var err error
		if o, err = version.DecodeObject(m.Object); err != nil {
			ack = env.AckFailed
		}
	}

	if !s.acceptResponse(e, p, ack, len(m.Object)) {
		return
	}

	if rec, _ := cas.RecordOf(o); rec.At > s.commit.latest.At {
		rec.Value = bytes.Clone(rec.Value)
		s.commit.latest = rec
	}
	p.awaitsCommit = false
	s.check(e)
}

// hasProposedFloor reports whether the latest record has a floor that is not known to be chosen,
// that is, accepted by a majority. A scan cannot apply that floor, because the next leader may
// never find it. Nor can it ignore the floor, because its flush may have been acknowledged.
func (c *scanCommit) hasProposedFloor() bool {
	floors, _, _ := floor.Cut(c.latest.Value) // scanCommit.page reports an error
	return floors.Changes > 0 && !floors.IsChosen
}

// hasAwaitedIntent reports whether the latest record has an intent that writes to the range of op,
// and that may have committed before the scan began.
func (c *scanCommit) hasAwaitedIntent(op *wire.Op) bool {
	content, _ := cas.DecodeCommit(c.latest.Value) // scanCommit.page reports an error
	inRange := func(w cas.CommitEntry) bool { return isInRange(op, w.Key) }
	var awaited []uint64
	for _, in := range content.Intents {
		isEarly := !c.hasIntents || slices.Contains(c.intents, in.ID)
		if isEarly && slices.ContainsFunc(in.Writes, inRange) {
			awaited = append(awaited, in.ID)
		}
	}
	if !c.hasIntents {
		c.intents, c.hasIntents = awaited, true
	}
	return len(awaited) > 0
}

func isInRange(op *wire.Op, key []byte) bool {
	return string(key) >= string(op.Lower) && (len(op.Upper) == 0 || string(key) < string(op.Upper))
}

// isUndecided reports whether only the leader can tell what the latest record means for the scan.
func (c *scanCommit) isUndecided(op *wire.Op) bool {
	return c.hasAwaitedIntent(op) || c.hasProposedFloor()
}

// isMajority reports whether the scan needs a majority of the owners. Only such a scan waits for
// the leader; see isUndecided. Any other must succeed even if there is no leader.
func (s *scanOp) isMajority(e *env.Env) bool {
	return !s.op.Sloppy && s.need > len(e.Place.Owners(s.op.Part))/2
}

// firstLeaderPause doubles with each further wait of a scan, up to maxPauseDoublings times.
const (
	firstLeaderPause  = 5 * time.Millisecond
	maxPauseDoublings = 6
)

// awaitLeader asks the leader for a new commit record, and repeats the scan after a pause. The
// request goes to all owners, and only the leader acts on it.
func (s *scanOp) awaitLeader(e *env.Env) {
	e.End(s.id)
	s.id = e.NewID()
	s.pages = nil
	s.commit.isWanted = true
	e.Begin(s.id, s)
	pause := firstLeaderPause << min(s.commit.waits, maxPauseDoublings)
	e.WakeAt(s.id, min(e.Now.Since+pause, s.deadline))
	s.commit.waits++
	for _, id := range e.Place.Writers(s.op.Part) {
		m := env.Message{Kind: env.MsgCompleteCommit, Part: s.op.Part}
		if id == e.Self {
			s.mode.completeCommit(id, &m)
		} else {
			e.Send(id, env.ClassRequest, &m)
		}
	}
}

// errFloorRaised means that a replica may have deleted records by a floor that the scan does not
// know. The older records of another replica would then seem current.
var errFloorRaised = errors.New("a floor was raised during the scan")

// takeFloors returns the floors that apply to the pages. A page may have an extra entry, the floor
// mark, which says how many changes of the floors its replica had applied. takeFloors removes those
// entries, and returns errFloorRaised if a replica was ahead of the commit record.
func (s *scanOp) takeFloors(e *env.Env) (floor.Set, error) {
	floors, _, _ := floor.Cut(s.commit.latest.Value) // scanCommit.page reports an error
	isRaised := false
	for i := range s.pages {
		var changes uint64
		s.pages[i].entries, changes = replica.CutFloorMark(s.pages[i].entries)
		isRaised = isRaised || changes > floors.Changes
	}
	if isRaised {
		if some, _ := linearizableRange(e.Replica.Rules(), s.op.Lower, s.op.Upper); some {
			return floors, errFloorRaised
		}
	}
	return floors, nil
}

// page returns the writes of the commit record in the range of op, as if a replica had sent them.
func (c *scanCommit) page(op *wire.Op) (p page, _ error) {
	content, err := cas.DecodeCommit(c.latest.Value)
	writes := slices.DeleteFunc(content.Entries,
		func(w cas.CommitEntry) bool { return !isInRange(op, w.Key) })
	slices.SortFunc(writes, func(a, b cas.CommitEntry) int {
		return compareInScan(op, a.Key, b.Key)
	})

	size := 0
	for _, w := range writes {
		size += len(w.Key) + len(w.Value) + replica.MaxEntryOverhead
		p.more = size > replica.PageBytes && len(p.entries) > 0
		if p.more {
			break
		}
		o := w.Object()
		p.entries = append(p.entries, replica.Entry{Key: w.Key, Object: o.AppendTo(nil)})
	}
	return p, err
}
