package replication

import (
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// A node as a voter of the register of its cluster, and what it knows of that. proposeop.go
// proposes.

// registered is the part of a Core that is about the register.
type registered struct {
	known     register.Value // the last that was chosen, or what the cluster is founded with
	proposing []*proposeOp   // the first is on its way, the others wait for it
	founding  uint64         // the operation, while the cluster is founded
	proposals uint32         // of this life
}

// proposalNumber is one that nothing of this node had before, in any of its lives. The node has to
// be ready.
func (c *Core) proposalNumber() uint64 {
	c.proposals++
	return uint64(c.replica.Incarnation())<<32 | uint64(c.proposals)
}

// Ballot is what a voter is asked, and what it answers.
type Ballot struct {
	Voter       register.Voter
	Generation  uint64 // each has a register of its own
	Request     register.Message
	Response    register.Message
	HasResponse bool // there is an answer
}

// NeedsSync reports whether the answer has to be durable before it goes out.
func (b *Ballot) NeedsSync() bool {
	return b.Response.Kind == register.Promised || b.Response.Kind == register.Accepted
}

// registerMessage takes in what a proposal asks of this node, or what a voter answers.
func (c *Core) registerMessage(from ring.NodeID, m *peerMessage) {
	r, err := register.DecodeMessage(m.body)
	isAsked := r.Kind == register.Prepare || r.Kind == register.Accept || r.Kind == register.Ask
	switch {
	case err != nil, r.Key != "", !isAsked && r.Voter.Node != from:
		c.Counts.Malformed++
	case isAsked:
		c.vote(from, m.id, r)
	default:
		c.voteCame(m.id, &r)
	}
}

// voteCame gives an operation what a voter has answered.
func (c *Core) voteCame(id uint64, m *register.Message) {
	switch op := c.ops[id].(type) {
	case *proposeOp:
		op.answered(c, m)
	case *foundOp:
		op.answered(c, m)
	}
}

func (c *Core) voter() register.Voter { return register.Voter{Node: c.self, Disk: c.cfg.Disk} }

// vote has this node answer an operation of a node, once it is durable what that promises.
func (c *Core) vote(from ring.NodeID, id uint64, asked register.Message) {
	switch {
	case asked.Kind == register.Ask && c.known.Turn > 1:
		c.link(from).told = 0 // it has lost what it was told
		c.tell(from)
		return
	case c.cfg.Disk == 0 || c.pledge != 0:
		return
	}
	c.do(&Work{Kind: WorkVote, For: forVote, From: from, ID: id, Durability: lsm.Sync,
		Ballot: &Ballot{Voter: c.voter(), Generation: c.line(), Request: asked}})
}

func (c *Core) voted(w *Work) {
	b := w.Ballot
	if w.Result.Err != nil || !b.HasResponse || b.NeedsSync() && !w.Result.Durable {
		return
	}
	if b.Response.Kind == register.Accepted {
		c.steering.voted, c.steering.votedAt = b.Request.Value.Turn, c.now.Since
	}
	if w.From == c.self {
		c.voteCame(w.ID, &b.Response)
		return
	}
	c.sendRegister(w.From, w.ID, &b.Response)
}

func (c *Core) sendRegister(to ring.NodeID, id uint64, m *register.Message) {
	c.send(to, ClassRequest, &peerMessage{kind: peerRegister, id: id, body: m.AppendTo(nil)})
}

// learn takes in a value that was chosen.
func (c *Core) learn(v register.Value) {
	if err := c.adopt(v); err != nil {
		c.Counts.Malformed++ // nobody makes such a value
	}
}

var (
	VoteKey     = []byte{MetaPrefix, 'r'}
	TopologyKey = []byte{MetaPrefix, 'v'}
)

// voterState is the part of a Replica that is about the register. mu is held for reads and writes
// of the store, never for a sync.
type voterState struct {
	mu            sync.Mutex
	version       uint64        // of the last value that was chosen and is stored
	generation    uint64        // of that
	recoveryFence atomic.Uint64 // the core's: see lines

	reserved uint64 // turn of the last value that was written to the reserve
}

// vote answers a ballot. What it promises has to be durable before the answer goes out, also when
// it was promised before: that may not be durable yet.
func (r *Replica) vote(w *Work) (sync bool, err error) {
	r.voting.mu.Lock()
	defer r.voting.mu.Unlock()
	b := w.Ballot
	if b.Generation != r.voting.generation {
		return false, nil
	}
	record, err := LoadVotes(r.store, b.Voter.Disk)
	if err != nil {
		return false, err
	}
	record, b.Response, b.HasResponse = record.Vote(b.Voter, &b.Request)
	if !b.HasResponse || !b.NeedsSync() {
		return false, nil
	}
	return true, SaveVotes(r.store, b.Voter.Disk, &record)
}

// LoadVotes returns what the voter of this disk has promised and accepted. The record of another
// disk, which came with a copy of it, is none: that one may have promised more since.
func LoadVotes(s Store, disk uint64) (r register.Record, err error) {
	b, err := s.Get(nil, VoteKey)
	switch {
	case errors.Is(err, lsm.ErrNotFound):
		return r, nil
	case err != nil:
		return r, err
	case len(b) < DiskIDBytes:
		return r, fmt.Errorf("the stored voter record is too short (%d bytes)", len(b))
	case binary.BigEndian.Uint64(b) != disk:
		return r, nil
	}
	return register.DecodeRecord(b[DiskIDBytes:])
}

const DiskIDBytes = 8

func SaveVotes(s Store, disk uint64, r *register.Record) error {
	var b lsm.Batch
	b.Put(VoteKey, r.AppendTo(binary.BigEndian.AppendUint64(nil, disk)))
	return s.Apply(&b)
}

// SaveTopology stores the last value of the register that is known to be chosen, encoded. It is not
// durable before the next sync. What was voted in another line counts no more.
func SaveTopology(s Store, value []byte, isOtherLine bool) error {
	var b lsm.Batch
	b.Put(TopologyKey, value)
	if isOtherLine {
		b.Delete(VoteKey)
	}
	return s.Apply(&b)
}

// LoadTopology returns what SaveTopology has stored, nil if that is nothing.
func LoadTopology(s Store) ([]byte, error) {
	value, err := s.Get(nil, TopologyKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return nil, nil
	}
	return value, err
}
