package cas

import (
	"encoding/binary"
	"errors"

	"kvd/replication/fields"
	"kvd/replication/internal/invariants"
	"kvd/replication/version"
)

// AcceptorState is the durable state of a Paxos acceptor for one partition. Its promise applies to
// all keys of the partition. The zero AcceptorState belongs to an acceptor whose disk is new or was
// lost, and which does not vote.
type AcceptorState struct {
	// Promised is the highest round (ballot) that was promised. Earlier rounds are rejected.
	Promised uint64
	// Leader is the node incarnation to which Promised was promised. It is 0 if the acceptor
	// learned of the round in another way.
	Leader version.Actor
	// Copied is the highest round of a record that may have arrived through repair or recovery.
	// Records up to this round are not reported as votes. A vote means that the acceptor has
	// accepted a record without breaking its promise, and a quorum of votes proves that the record
	// was chosen. A copy proves nothing, so the leader proposes such a record again.
	Copied uint64
	// Gen is the purge generation, which increases whenever tombstones are purged. It keeps delayed
	// messages from resurrecting a key that no longer has a tombstone.
	Gen uint64
	// Whole reports whether the acceptor has every record that it may have voted for. That is false
	// after the loss of its disk, and it then does not vote; see [AcceptorRecovery].
	Whole bool
}

// Closed is the Leader of a round in which no node proposes. A recovering acceptor has the other
// owners promise such a round, so that no record of an earlier round can be chosen while it copies
// their records.
const Closed version.Actor = 1

// Verdict is the status of an acceptor's response. The values are part of the wire format.
type Verdict uint8

const (
	Done      Verdict = 0 // the request succeeded
	Later     Verdict = 1 // another round (not always a later one) or proposer has the promise
	NotWhole  Verdict = 2 // the acceptor has not recovered, and does not vote
	Forgotten Verdict = 3 // tombstones were purged; resend the Accept with the response's Gen
	Failed    Verdict = 4 // storage error, such as a full disk or corruption
)

// Respond processes a leader's request as an acceptor, and updates p. stored is the acceptor's
// record of m.Key, and next is the record that it must store afterwards. For a Promise, stored is
// the partition's commit record, the register through which transactions on several keys commit.
// For a Compare, the caller sets resp.Root.
//
// If needsSync is true, p, next and all earlier changes must be durable before resp is sent.
// Otherwise a crash could revoke a promise or a vote that the leader has counted. See also
// [Kind.ReportsVotes].
func (p *AcceptorState) Respond(m *Message, stored Record) (
	resp Message, next Record, needsSync bool) {
	if invariants.Enabled {
		defer p.assertResponse(*p, m, stored.At, &resp, &next, &needsSync)
	}

	// The kind of each response directly follows that of its request; see [Kind].
	resp = Message{Kind: m.Kind + 1, Round: m.Round, ID: m.ID, Key: m.Key}
	next = stored

	switch m.Kind {
	case Promise:
		resp.Verdict = p.promise(m.Round, m.Leader)
		resp.IsVote = p.Whole
		needsSync = true
		// The leader needs to know only whether there is a commit record, so the record is sent as
		// a tombstone, without its value. See the package comment for its role in transactions.
		resp.Record = Record{At: stored.At, Version: stored.Version, Deleted: stored.At != 0}
	case Learn:
		resp.Verdict = p.checkRound(m.Round)
		if resp.Verdict == Done {
			p.Gen = max(p.Gen, m.Gen) // the leader counts only responses of the same generation
			resp.Record = stored
			mayBeCopy := stored.At != 0 && stored.At.Round() <= p.Copied
			resp.IsVote = !mayBeCopy
		}
	case Accept:
		resp.Verdict = p.accept(m, stored.At)
		if resp.Verdict == Done && m.Record.At > stored.At {
			next = m.Record
		}
		needsSync = true
	case Confirm:
		resp.Verdict = p.checkRound(m.Round)
	case Compare:
		resp.Verdict = p.checkRound(m.Round)
		resp.Copied = p.Copied
	}

	resp.Gen = p.Gen
	resp.Last = p.Promised
	resp.Leader = p.Leader
	return resp, next, needsSync && resp.Verdict == Done
}

// promise grants a round to a proposer. Repeating a request is harmless. Even a non-voting acceptor
// must promise to Closed, because it may have recovered by the time a delayed Accept of an earlier
// round arrives.
func (p *AcceptorState) promise(round uint64, to version.Actor) Verdict {
	switch {
	case !p.Whole && to != Closed:
		return NotWhole
	case round < p.Promised || (round == p.Promised && to != p.Leader):
		return Later
	}
	p.Promised = round
	p.Leader = to
	return Done
}

// checkRound returns Done if the acceptor votes and round is exactly the promised round.
func (p *AcceptorState) checkRound(round uint64) Verdict {
	switch {
	case !p.Whole:
		return NotWhole
	case round != p.Promised:
		return Later
	}
	return Done
}

// accept decides whether the acceptor votes for the record of an Accept, whose round it need not
// have promised before. stored is the position of its own record of the key.
func (p *AcceptorState) accept(m *Message, stored At) Verdict {
	switch {
	case !p.Whole:
		return NotWhole
	case m.Round < p.Promised:
		return Later
	case stored == 0 && m.Gen < p.Gen:
		// The Accept may predate a deletion whose tombstone was purged. Storing it would resurrect
		// the key.
		return Forgotten
	}
	p.raise(m.Round)
	return Done
}

// raise records a round that was promised elsewhere, so that this acceptor never grants it to a
// second proposer.
func (p *AcceptorState) raise(round uint64) {
	if round > p.Promised {
		p.Promised = round
		p.Leader = 0
	}
}

// Copy reports whether a record received through repair should replace the local record, and
// updates p if so. The parameter stored is the position of the local record, or 0 if there is none,
// and gen is the sender's purge generation.
//
// The record counts as a vote only if the acceptor could have accepted it, that is, if its round is
// at least Promised. Otherwise Copy raises Copied. A record from an earlier generation is rejected
// if there is no local record, because it may precede a deletion that has been purged. Even a
// tombstone is rejected then. The generation of an Accept is checked only for a key without a
// record, so storing an old tombstone would let a delayed Accept resurrect the key.
func (p *AcceptorState) Copy(r *Record, gen uint64, stored At) bool {
	at := r.At
	mayPredatePurge := stored == 0 && gen < p.Gen
	if !p.Whole || at <= stored || mayPredatePurge {
		return false
	}
	if invariants.Enabled {
		defer p.assertCopied(*p, at)
	}

	if at.Round() >= p.Promised {
		p.raise(at.Round())
	} else {
		p.Copied = max(p.Copied, at.Round())
	}
	return true
}

// NotePurge raises the purge generation to the version of a tombstone that is being purged. A key
// without a record has thus had no version above the generation; see attempt.Search.IsNotApplied.
func (p *AcceptorState) NotePurge(tombstone *Record) {
	p.Gen = max(p.Gen, uint64(tombstone.Version))
}

// MergeFrom merges the promise and the purge generation of another owner into p, when that owner's
// records are streamed to this acceptor. last is the highest position among those records, which do
// not count as votes.
func (p *AcceptorState) MergeFrom(o AcceptorState, last At) {
	if invariants.Enabled {
		defer p.assertFollows(*p)
	}
	p.raise(o.Promised)
	p.Gen = max(p.Gen, o.Gen)
	p.Copied = max(p.Copied, last.Round())
}

// Complete ends recovery, so that the acceptor votes. The acceptor must have copied all records
// from its sources after they promised the given round to [Closed]; see [AcceptorRecovery]. None of
// those records counts as a vote.
func (p *AcceptorState) Complete(round uint64) {
	if invariants.Enabled {
		defer p.assertFollows(*p)
	}
	p.raise(round)
	p.Copied = max(p.Copied, round)
	p.Whole = true
}

// Encoding of an AcceptorState. Numbers are uvarints, and holder is 8 bytes little-endian:
//
//	format u8 = 1 | promised | holder | copied | gen | whole u8
const acceptorStateFormat = 1

// AppendTo appends the stored encoding of p.
func (p *AcceptorState) AppendTo(dst []byte) []byte {
	dst = append(dst, acceptorStateFormat)
	dst = binary.AppendUvarint(dst, p.Promised)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(p.Leader))
	dst = binary.AppendUvarint(dst, p.Copied)
	dst = binary.AppendUvarint(dst, p.Gen)
	if p.Whole {
		return append(dst, 1)
	}
	return append(dst, 0)
}

// DecodeAcceptorState decodes the output of [AcceptorState.AppendTo].
func DecodeAcceptorState(b []byte) (p AcceptorState, err error) {
	d := fields.Decoder{Rest: b}
	if d.Byte() != acceptorStateFormat {
		d.Fail("unknown format")
	}

	p = AcceptorState{Promised: d.Uvarint(), Leader: version.Actor(d.Fixed64()),
		Copied: d.Uvarint(), Gen: d.Uvarint()}
	whole := d.Byte()
	p.Whole = whole == 1
	if whole > 1 || len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}

	if d.Reason != "" {
		return AcceptorState{}, errors.New("cannot decode the stored Paxos promise: " + d.Reason)
	}
	return p, nil
}
