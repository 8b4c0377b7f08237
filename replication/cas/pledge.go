package cas

import (
	"encoding/binary"
	"errors"

	"kvd/replication/fields"
	"kvd/replication/version"
)

// Pledge is what an owner keeps of a partition. Of the zero Pledge nothing is known: the disk is
// new, or was lost.
type Pledge struct {
	Promised uint64        // nothing of an earlier round is accepted
	Holder   version.Actor // to whom: a node in one of its lives; 0: it was heard of otherwise
	Copied   uint64        // records of rounds up to this may be copies, which are no votes
	Gen      uint64        // counts the deletions that were forgotten
	// Whole says that the owner has all that it may have voted for. Else it does not vote.
	Whole bool
}

// Closed is the Holder of a round that nobody gets: who covers has the others promise it, so that
// nothing of an earlier one is chosen any more behind its back.
const Closed version.Actor = 1

// Verdict is what an owner makes of a question. Wire values.
type Verdict uint8

const (
	Done      Verdict = 0
	Later     Verdict = 1 // the round that is promised is another one
	NotWhole  Verdict = 2
	Forgotten Verdict = 3 // a deletion was forgotten since: propose it again under this Gen
	Failed    Verdict = 4 // the owner cannot: its disk is full, or what it has is damaged
)

// Answer is what an owner answers to a question of a holder. next is the record that it is to have
// then. What isBinding has to be durable before the answer goes out, together with all before it;
// the answer to a Learn only as long as the promise itself is not.
func (p *Pledge) Answer(m *Message, stored Record) (resp Message, next Record, needsSync bool) {
	resp = Message{Kind: m.Kind + 1, Round: m.Round, ID: m.ID, Key: m.Key}
	next = stored
	switch m.Kind {
	case Promise:
		resp.Verdict = p.promise(m.Round, m.Holder)
		resp.IsVote, needsSync = p.Whole, true
	case Learn:
		if resp.Verdict = p.checkRound(m.Round); resp.Verdict == Done {
			p.Gen = max(p.Gen, m.Gen) // only answers of one Gen count together
			resp.Record = stored
			resp.IsVote = stored.At == 0 || stored.At.Round() > p.Copied
		}
	case Accept:
		if resp.Verdict = p.accept(m, stored.At); resp.Verdict == Done && m.Record.At > stored.At {
			next = m.Record
		}
		needsSync = true
	case Confirm:
		resp.Verdict = p.checkRound(m.Round)
	}
	resp.Gen, resp.Last, resp.Holder = p.Gen, p.Promised, p.Holder
	return resp, next, needsSync && resp.Verdict == Done
}

// promise gives a round to who asks for it, unless that or a later one was given to somebody else.
// It may ask twice. Owners that do not vote close rounds, too: they may be whole when a late
// acceptance comes.
func (p *Pledge) promise(round uint64, to version.Actor) Verdict {
	switch {
	case !p.Whole && to != Closed:
		return NotWhole
	case round < p.Promised || round == p.Promised && to != p.Holder:
		return Later
	}
	p.Promised, p.Holder = round, to
	return Done
}

// checkRound reports whether a round is the one that is promised.
func (p *Pledge) checkRound(round uint64) Verdict {
	switch {
	case !p.Whole:
		return NotWhole
	case round != p.Promised:
		return Later
	}
	return Done
}

func (p *Pledge) accept(m *Message, stored At) Verdict {
	switch {
	case !p.Whole:
		return NotWhole
	case m.Round < p.Promised:
		return Later
	case stored == 0 && m.Gen < p.Gen: // it may have been on its way since before the deletion
		return Forgotten
	}
	p.raise(m.Round)
	return Done
}

// raise notes a round that was promised elsewhere: nobody gets it here a second time.
func (p *Pledge) raise(round uint64) {
	if round > p.Promised {
		p.Promised, p.Holder = round, 0
	}
}

// Copy reports whether to store a record that another owner had under a Gen, in place of one that
// is here. It is a vote only if it could have been accepted. Of a deletion that was forgotten here
// the other owner has not heard: it comes back, and goes when all have it again.
func (p *Pledge) Copy(r *Record, gen uint64, stored At) bool {
	at := r.At
	if !p.Whole || at <= stored || stored == 0 && gen < p.Gen && !r.Deleted {
		return false
	}
	if at.Round() >= p.Promised {
		p.raise(at.Round())
	} else {
		p.Copied = max(p.Copied, at.Round())
	}
	return true
}

// Cover takes in what another owner had promised and forgotten, with all its records. The latest of
// them is last.
func (p *Pledge) Cover(o Pledge, last At) {
	p.raise(o.Promised)
	p.Gen = max(p.Gen, o.Gen)
	p.Copied = max(p.Copied, last.Round())
}

// Complete has an owner vote that has taken in everything after others had closed a round. It has
// not voted for what it has.
func (p *Pledge) Complete(round uint64) {
	p.raise(round)
	p.Copied, p.Whole = max(p.Copied, round), true
}

// The encoding of a pledge; numbers are uvarints, holder 8 bytes little endian:
//
//	format u8 = 1 | promised | holder | copied | gen | whole u8
const pledgeFormat = 1

// AppendTo appends the pledge as it is stored.
func (p *Pledge) AppendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(append(dst, pledgeFormat), p.Promised)
	dst = binary.LittleEndian.AppendUint64(dst, uint64(p.Holder))
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, p.Copied), p.Gen)
	if p.Whole {
		return append(dst, 1)
	}
	return append(dst, 0)
}

// DecodePledge reads what AppendTo appends.
func DecodePledge(b []byte) (p Pledge, err error) {
	d := fields.Decoder{Rest: b}
	if d.Byte() != pledgeFormat {
		d.Fail("unknown format")
	}
	p = Pledge{Promised: d.Uvarint(), Holder: version.Actor(d.Fixed64()), Copied: d.Uvarint(),
		Gen: d.Uvarint()}
	whole := d.Byte()
	p.Whole = whole == 1
	if whole > 1 || len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return Pledge{}, errors.New("cannot decode the stored Paxos promise: " + d.Reason)
	}
	return p, nil
}
