package sim

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file extends the bank workload (txn.go) to banks whose keys are in several partitions, so
// that their transactions need a two-phase commit; see package twophase.

// DrawTwoPhase adapts a random setup to transactions across partitions. Some setups also have a
// cache, a watcher or mostly snapshots.
func DrawTwoPhase(s *Setup) {
	choice := s.Faults.Delay.Microseconds()
	if choice%7 == 0 {
		DrawSnapshots(s)
	} else {
		DrawTransactions(s)
		s.Caches = choice%3 == 0
		s.Watches = choice%4 == 0
		s.FullDisks = s.FullDisks || choice%5 == 0
		s.Length += time.Second
	}
	s.TwoPhase = true
}

// spreadKeys names the keys of bank number i. They have two to five hash tags, and so some share a
// partition. The tags of neighboring banks overlap.
func (t *bankTag) spreadKeys(seed uint64, i int) {
	rng := rand.New(rand.NewPCG(seed, uint64(100+i)))
	tags := 2 + rng.IntN(bankKeys-1)
	for k, place := range rng.Perm(bankKeys) {
		t.keys[k] = fmt.Appendf(nil, "atomic/{%d}%d.%d", int(seed%100)+i+place%tags, i, k)
	}
}

// drawTwoPhase is draw for the requests that only such banks get. It returns "" if it has drawn
// none. Their writes do not depend on the last known state, so they rarely fail their checks.
func (r *bankRequest) drawTwoPhase() string {
	rng := r.client.rng
	switch rng.IntN(8) {
	case 0, 1:
		if rng.IntN(2) == 0 {
			r.check(bankNote)
		}
		total := 0
		for i, key := range rng.Perm(bankAccounts) {
			balance := rng.IntN(5) - 2
			if i == bankAccounts-1 {
				balance = -total
			}
			total += balance
			r.write(key, balance)
		}
		return "writes of all accounts"
	case 2:
		for key := range bankKeys {
			r.read(key)
		}
		r.write(bankNote, 0)
		return "audits that write"
	}
	return ""
}

// drawHome varies the partition that coordinates, which need not have any key of the transaction.
func (r *bankRequest) drawHome() {
	rng := r.client.rng
	if len(r.writes) == 0 {
		return
	}
	switch rng.IntN(4) {
	case 0:
		r.txn.Home = r.txn.Writes[0].Key
	case 1:
		r.txn.Home = r.tag.keys[rng.IntN(bankKeys)]
	case 2:
		r.txn.Home = fmt.Append(nil, "atomic/", rng.IntN(4))
		r.client.sim.bank.noteHome(r.txn.Home)
	}
	options := rng.IntN(4)
	r.txn.AnyCheck, r.txn.TriesOnce = options == 0, options == 1
}

// flushNote deletes the note with a flush, which has to wait for the intents of its partition.
func (c *client) flushNote(node *Node, tag *bankTag) {
	s := c.sim
	r := &bankRequest{client: c, tag: tag}
	r.intent.writes[bankNote] = true
	o := r.begin("flushes")
	if len(node.CommitRecord(ring.PartitionOf(tag.keys[bankNote])).Intents) > 0 {
		s.Counters["flushes that meet an intent"]++
	}

	c.call(node, Flush(string(tag.keys[bankNote])), func(_ uint64, response []byte) {
		s.bank.pending--
		_, err := wire.DecodeResponse(response)
		if response == nil || errors.Is(err, wire.ErrInDoubt) {
			return
		}
		o.end = s.Net.Now()
		if err == nil {
			o.effect = o.intent
			tag.last[bankNote] = wire.KeyState{}
			s.Counters[o.name]++
		}
	})
}

// CommitRecord returns the content of the commit record that n stores for a partition.
func (n *Node) CommitRecord(part ring.Partition) cas.Commit {
	rec, _ := cas.RecordOf(n.Disk.Live.Object(part, cas.CommitKey(part)))
	content, err := cas.DecodeCommit(rec.Value)
	if err != nil {
		n.Cluster.Failf("%s: %v", n.ID, err)
	}
	return content
}

// Unfinished describes a commit record of a running owner that has a write, an intent or a mark. It
// returns "" if there is none.
func (s *Cluster) Unfinished() string {
	for _, n := range s.Nodes {
		for part := range ring.Partition(ring.Partitions) {
			if !n.Up || !n.Core.Env.Place.Owns(n.ID, part) {
				continue
			}
			if c := n.CommitRecord(part); len(c.Entries)+len(c.Intents)+len(c.Marks) > 0 {
				return fmt.Sprintf("%s has %d writes, %d intents and %d marks in partition %d",
					n.ID, len(c.Entries), len(c.Intents), len(c.Marks), part)
			}
		}
	}
	return ""
}

// finishTimeout lets the replicas of a participant and then those of its home each take over a
// commit record twice.
const finishTimeout = time.Minute

// awaitFinished checks that all transactions end without any further request (T3).
func (s *Cluster) awaitFinished() {
	for end := s.Net.Now() + finishTimeout; s.Failure == ""; s.RunFor(500 * time.Millisecond) {
		left := s.Unfinished()
		if left == "" {
			return
		}
		if s.Net.Now() > end {
			s.Failf("T3: %s", left)
		}
	}
}

// StepOf returns the step of a two-phase commit that a message forwards, or nil.
func StepOf(m *env.Message) *wire.Step {
	if m.Kind != env.MsgForward {
		return nil
	}
	if op, err := wire.DecodeOp(slices.Clone(m.Body)); err == nil && op.Txn != nil {
		return op.Txn.Step
	}
	return nil
}

// pathCounter counts the rare paths of a two-phase commit that the messages between nodes reveal.
// It also checks the outcomes in them.
type pathCounter struct {
	steps     map[messageID]wire.Step
	marked    map[acceptID]int // the rejections of each Accept of a commit record with a mark
	committed map[uint64]bool  // the IDs for which a Commit was sent
}

type messageID struct {
	sender *Node
	id     uint64
}

type acceptID struct {
	part      ring.Partition
	round, id uint64
}

const abortedSettles = "Settles of an aborted transaction"

// RarePaths lists the counters that a few hundred seeds of DrawTwoPhase must all reach.
var RarePaths = []string{"Settles of a committed transaction", abortedSettles,
	"Settles of an undecided transaction", "Prepares that die", "inquiries about a Prepare",
	"recovered intents", "recovered marks", "marks that most acceptors refuse",
	"flushes that meet an intent", "flushes", "keys evicted", "backups with an intent and its mark",
	"backups with an intent but no mark", "clusters restored", "wiped disks", "parts of snapshots",
	"scans of several partitions", "keys compared by a current watcher"}

func (p *pathCounter) observe(from, to *Node, message []byte) {
	counters := from.Cluster.Counters
	switch env.Kind(message[0]) {
	case env.MsgForward:
		m, _ := env.DecodeMessage(message)
		op, _ := wire.DecodeOp(slices.Clone(m.Body))
		if op.Txn == nil || op.Txn.Step == nil {
			return
		}
		p.steps[messageID{from, m.ID}] = *op.Txn.Step
		if op.Txn.Step.Kind == wire.Commit {
			p.committed[op.Txn.Step.ID] = true
		}
		if a, _ := attempt.Decode(op.Attempt); a.IsInquiry && op.Txn.Step.Kind == wire.Prepare {
			counters["inquiries about a Prepare"]++
		}
	case env.MsgForwarded:
		m, _ := env.DecodeMessage(message)
		step := p.steps[messageID{to, m.ID}]
		name := outcomeOf(step.Kind, m.Body)
		if name != "" {
			counters[name]++
		}
		if name == abortedSettles && p.committed[step.ID] {
			from.Cluster.checkIntentIsGone(step.ID)
		}
		delete(p.steps, messageID{to, m.ID})
	case env.MsgPaxos:
		m, _ := env.DecodeMessage(message)
		if paxos, _ := cas.DecodeMessage(m.Body); cas.IsCommitKey(paxos.Key) {
			p.observeCommitRecord(counters, m.Part, &paxos)
		}
	}
}

// checkIntentIsGone checks that no leader can recover an intent of a committed transaction whose
// mark has been forgotten (T7). It could otherwise be aborted, and later be committed again.
func (s *Cluster) checkIntentIsGone(id uint64) {
	s.Counters["Settles of a forgotten mark"]++
	for part := range ring.Partition(ring.Partitions) {
		holders := 0
		for _, n := range s.Nodes {
			isOwn := func(in cas.Intent) bool { return in.ID == id }
			if slices.ContainsFunc(n.CommitRecord(part).Intents, isOwn) {
				holders++
			}
		}
		// Former owners may have it too, and so may a new disk that is being filled.
		if holders > s.Setup.Replicas/2 && s.Counters["changes asked for"] == 0 && !s.AnyWiped() {
			s.Failf("T7: %d replicas of partition %d have an intent that has lost its mark",
				holders, part)
		}
	}
}

// outcomeOf names the counter for the response to a step, or returns "".
func outcomeOf(kind wire.StepKind, response []byte) string {
	if _, inner, isWrapped := attempt.Unwrap(response); isWrapped {
		response = inner
	}
	switch _, err := wire.DecodeResponse(response); {
	case kind == wire.Prepare && errors.Is(err, wire.ErrLocked):
		return "Prepares that die"
	case kind != wire.Settle:
		return ""
	case err == nil:
		return "Settles of a committed transaction"
	case errors.Is(err, wire.ErrAborted):
		return abortedSettles
	case errors.Is(err, wire.ErrLocked):
		return "Settles of an undecided transaction"
	}
	return ""
}

func (p *pathCounter) observeCommitRecord(counters map[string]int64, part ring.Partition,
	m *cas.Message) {
	id := acceptID{part, m.Round, m.ID}
	rejections, isKnown := p.marked[id]
	switch {
	case m.Kind == cas.Accepted && m.Verdict == cas.Failed && isKnown:
		if p.marked[id]++; rejections == 1 {
			counters["marks that most acceptors refuse"]++
		}
	case m.Kind == cas.Accept && !isKnown:
		content, _ := cas.DecodeCommit(m.Record.Value)
		if len(content.Marks) > 0 {
			p.marked[id] = 0
		}
		if m.Record.At != m.Record.Version { // only a new leader proposes a commit record again
			counters["recovered intents"] += int64(len(content.Intents))
			counters["recovered marks"] += int64(len(content.Marks))
		}
	}
}
