package quorum

import (
	"bytes"
	"slices"
	"time"

	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A blind write, one without a causal context, must replace every write that a quorum has
// acknowledged, even if the coordinator lacks it. Its targets, the replicas to which the
// coordinator sends it, therefore act as witnesses: each one compares the write with what it had
// stored, by the rules of package overwrite. The values that the write does not cover are its
// findings. An acknowledged write is on at least one owner of every majority, so a majority of
// witnesses finds them all. This file collects the findings, and secondround.go acts on them.

// comparison is how far a target has got with comparing the write.
type comparison uint8

const (
	notCompared comparison = iota
	beingRead              // it responded without comparing, so the coordinator reads it
	compared               // its findings, if any, are recorded
	// The target may lack acknowledged writes, has discarded this one, or could not be read.
	inconclusive
)

// finding is what a target has found for one key of the write.
type finding struct {
	overwrite.Finding
	node ring.NodeID
	key  int // see putOp.keyAt
}

// keyAt returns the i-th key of the write, and the object that was sent for it.
func (p *putOp) keyAt(i int) (key, object []byte) {
	if i == 0 {
		return p.op.Key, p.object
	}
	return p.others[i-1].Key, p.others[i-1].object
}

// needsWitnesses reports whether p is the first round of a blind write that has been sent to its
// targets and has not yet responded to the client.
func (p *putOp) needsWitnesses() bool {
	return !p.op.HasContext && p.second == nil && p.object != nil && !p.replied
}

// consultWitnesses returns false if the write must wait for its witnesses before it reports
// success. It may respond to the client, or start a second round; see actOnFindings. hasQuorum
// means that W nodes have acknowledged the write.
func (p *putOp) consultWitnesses(e *env.Env, hasQuorum bool) bool {
	if !p.needsWitnesses() {
		return true
	}
	return p.actOnFindings(e, hasQuorum)
}

// noteOwnComparison records this node's result as a witness, which is used only if the write is
// blind. The local write then replaces all values that this node has, so there are no findings, and
// the comparison is complete at once. However, a node that may have missed acknowledged writes
// proves nothing by finding none, and does not count toward the majority of witnesses.
func (p *putOp) noteOwnComparison(e *env.Env) {
	if t := p.targetOf(e.Self); t != nil {
		t.comparison = inconclusive
		t.hasLostDisk = p.mode.mayHaveLostWrites(p.part)
		t.isUnrecorded = p.mode.isOnUnrecordedDisk()
		if p.mode.isConclusiveWitness(p.part) {
			t.comparison = compared
		}
	}
}

// noteComparison takes the findings from a response, if it says that the write has been applied.
// That includes the response to an outdated message: a witness that has merged the write may no
// longer have the values that it found, so it might not report them again.
func (p *putOp) noteComparison(e *env.Env, from ring.NodeID, m *env.Message) {
	if m.Ack != env.AckOK && m.Ack != env.AckApplied {
		return
	}

	t := p.targetOf(from)
	if t != nil && m.Digest == env.WriteOnUnrecordedDisk {
		t.isUnrecorded = true
	}
	if !p.needsWitnesses() || t == nil || t.comparison != notCompared {
		return
	}

	// In the response to a write, the field Digest is not a hash. It says whether the replica has
	// compared the write, and whether it was catching up at the time; see ackOfWrite.
	if m.Digest < env.WriteCompared {
		p.readFrom(e, t)
		return
	}

	t.comparison = compared
	t.hasLostDisk = m.Digest >= env.WriteComparedAfterDiskLoss
	if m.Digest != env.WriteCompared {
		t.comparison = inconclusive
	}

	// There is an entry for each key that has a finding, in the order of the keys. It holds a stub:
	// the stored object without the bytes of its values. An entry that is left over is malformed.
	entries := m.Entries
	for i := 0; i <= len(p.others) && len(entries) > 0; i++ {
		if key, _ := p.keyAt(i); bytes.Equal(key, entries[0].Key) {
			stub, err := version.DecodeStub(entries[0].Object)
			if err != nil {
				break
			}
			p.compareWith(e, from, i, stub.Object)
			entries = entries[1:]
		}
	}

	if len(entries) > 0 {
		e.Counts.Malformed++
		t.comparison = inconclusive
	}
}

// compareWith records what a node has stored for the i-th key beyond the write.
func (p *putOp) compareWith(e *env.Env, node ring.NodeID, i int, stored version.Object) {
	key, encoded := p.keyAt(i)
	write := mustDecode(encoded)
	policy := e.Config.Policy(key)
	if f := overwrite.Compare(write, stored, policy); !f.IsEmpty() {
		p.findings = append(p.findings, finding{f, node, i})
	}
	if overwrite.IsInconclusive(write, stored, policy) {
		p.targetOf(node).comparison = inconclusive
	}
}

// mustDecode decodes an object that this node has encoded.
func mustDecode(encoded []byte) version.Object {
	o, err := version.DecodeObject(encoded)
	if err != nil {
		panic(err)
	}
	return o
}

// hasWitnessQuorum reports whether a majority of the owners has compared the write. A dot is the ID
// that the coordinator has assigned to the write, and some findings can be replaced only under a
// new one; see overwrite.Finding.NeedsNewDot. If keepingDot is set, only the witnesses without such
// a finding count. If those are a majority, a later value that only the others have was not
// acknowledged by a quorum. It is then concurrent with the write, and need not be replaced.
func (p *putOp) hasWitnessQuorum(e *env.Env, keepingDot bool) bool {
	witnesses := make([]ring.Held, 0, 4) // on the stack
	for i := range p.targets {
		t := &p.targets[i]
		requiresNewDot := func(f finding) bool { return f.node == t.node && f.NeedsNewDot() }
		// A fallback replica (node != owner) lacks the earlier writes, so it does not count.
		isWitness := t.comparison == compared && t.node == t.owner
		if isWitness && !(keepingDot && slices.ContainsFunc(p.findings, requiresNewDot)) {
			witnesses = append(witnesses, ring.Held{Node: t.node, Owner: t.owner})
		}
	}
	_, isEnough := e.Place.IsQuorum(p.part, ring.Quorum, witnesses)
	return isEnough
}

// dependsOnLostDisk reports whether a strict quorum write has a majority only with an owner that
// has lost its disk. An earlier write may then be on none of that majority, and would survive.
func (p *putOp) dependsOnLostDisk(e *env.Env) bool { return p.dependsOn(e, hasLostDisk) }

// dependsOn reports whether a strict quorum write lacks a majority without the doubtful targets.
func (p *putOp) dependsOn(e *env.Env, isDoubtful func(target) bool) bool {
	// Of two owners, the other one has every quorum write.
	owners := len(e.Place.Owners(p.part))
	isStrictMajority := !p.op.Sloppy && owners > 2 && p.need > owners/2
	if !isStrictMajority || !slices.ContainsFunc(p.targets, isDoubtful) {
		return false
	}
	others := slices.DeleteFunc(slices.Clone(p.targets), isDoubtful)
	_, isEnough := e.Place.IsQuorum(p.part, ring.Quorum, p.heldBy(others, ackedTargets))
	return !isEnough
}

func hasLostDisk(t target) bool  { return t.hasLostDisk }
func isUnrecorded(t target) bool { return t.isUnrecorded }

// awaitsWitness reports whether it is worth waiting for another witness. A responsive target that
// has yet to compare the write is awaited until the write has run for the given limit, or for half
// of its time. A target that is being read is always awaited, because the read has its own timeout.
func (p *putOp) awaitsWitness(e *env.Env, limit time.Duration) bool {
	return slices.ContainsFunc(p.targets, func(t target) bool {
		if t.comparison == notCompared && t.state == targetWaiting {
			return e.Now.Since < min(p.began+limit, p.halfTime()) && e.IsResponsive(t.node)
		}
		return t.comparison == beingRead
	})
}

// resendToReconnected repeats the write for the pending targets that may have lost it with their
// previous connection.
func (p *putOp) resendToReconnected(e *env.Env) {
	for i := range p.targets {
		t := &p.targets[i]
		link := e.Links[t.node]
		hasReconnected := link != nil && link.Up && link.Since > t.sent
		if hasReconnected && t.state == targetWaiting {
			p.sendTo(e, t)
		}
	}
}

// readFrom reads the keys of the write from a target that has not reported its findings, because
// they are too large; see ackOfWrite. The target has merged the write by now. A last-write-wins key
// then has only its winning value, and is not worth reading.
func (p *putOp) readFrom(e *env.Env, t *target) {
	t.comparison = compared
	for i := range 1 + len(p.others) {
		key, _ := p.keyAt(i)
		if e.Config.Policy(key) == version.LastWriterWins {
			continue
		}
		r := &witnessRead{id: e.NewID(), put: p.id, node: t.node, key: i, sent: e.Now.Since}
		e.Begin(r.id, r)
		e.WakeAt(r.id, min(e.InnerDeadline(p.deadline), e.Now.Since+maxAwaitTime))
		e.Send(t.node, env.ClassRequest, &env.Message{Kind: env.MsgRead, ID: r.id, Key: key})
		e.RequestSent(t.node)
		t.comparison = beingRead
		t.reads++
	}
}

// witnessRead is the read of one key by putOp.readFrom.
type witnessRead struct {
	id, put uint64 // the IDs of this operation and of its putOp
	node    ring.NodeID
	key     int
	sent    time.Duration
}

// ReadAcked implements readWaiter.
func (r *witnessRead) ReadAcked(e *env.Env, _ ring.NodeID, m *env.Message) {
	e.RequestDone(r.node, e.Now.Since-r.sent)
	stored, err := version.DecodeObject(m.Object)
	r.end(e, stored, m.Ack == env.AckOK && err == nil)
}

// Wake abandons the read at its time limit.
func (r *witnessRead) Wake(e *env.Env) {
	e.RequestDone(r.node, -1) // abandoned, so it has no response time
	r.end(e, version.Object{}, false)
}

// end passes the result of the read to its write, if that still waits for it.
func (r *witnessRead) end(e *env.Env, stored version.Object, ok bool) {
	e.End(r.id)
	p, isRunning := e.Ops[r.put].(*putOp)
	if !isRunning || !p.needsWitnesses() {
		return
	}

	t := p.targetOf(r.node)
	if t == nil || t.comparison != beingRead {
		return
	}

	t.reads--
	if ok {
		p.compareWith(e, r.node, r.key, stored)
	}

	switch {
	case !ok:
		t.comparison = inconclusive
	case t.reads == 0:
		t.comparison = compared
	}
	p.check(e)
}

// isConclusiveWitness reports whether this node counts toward a majority of witnesses. It does not
// if it may lack acknowledged writes, for example after the loss of its disk or an outage. Without
// such a majority, a write waits for all responsive targets, but still succeeds with W of them.
func (qm *Mode) isConclusiveWitness(part ring.Partition) bool {
	return qm.catchUp.ReadsCount(part) && !qm.env.MayHaveMissedWrites(part)
}

// mayHaveLostWrites reports whether this node has lost its disk, and has yet to copy a partition
// from enough owners to have every quorum write again.
func (qm *Mode) mayHaveLostWrites(part ring.Partition) bool {
	return qm.catchUp.FollowsDiskLoss() && !qm.catchUp.ReadsCount(part)
}

// isOnUnrecordedDisk reports whether this node has a new disk, while the topology still records the
// previous one. That disk may return, as after a failed mount, and would then count without the
// writes that this one has acknowledged.
func (qm *Mode) isOnUnrecordedDisk() bool {
	if !qm.catchUp.FollowsDiskLoss() {
		return false
	}
	m, _ := qm.env.Place.Member(qm.env.Self)
	return m.Disk != 0 && m.Disk != qm.env.Config.Disk
}

// ackOfWrite returns a replica's response to the write w. For a blind write it includes the
// findings, unless they are too large. The coordinator then reads the keys instead; see readFrom.
func (qm *Mode) ackOfWrite(w *replica.Work) env.Message {
	m := env.Message{Kind: env.MsgWriteAck, ID: w.ID, Ack: env.AckOf(w.Result.Err)}
	if w.Result.Err != nil {
		return m
	}
	if !w.Result.Durable {
		m.Ack = env.AckApplied
	}
	if w.Blind && env.EntriesBytes(w.Result.Entries) <= version.MaxBytes {
		m.Digest = env.WriteCompared
		m.Entries = w.Result.Entries
		if qm.mayHaveLostWrites(w.Part) {
			m.Digest = env.WriteComparedAfterDiskLoss
		} else if !qm.isConclusiveWitness(w.Part) {
			m.Digest = env.WriteComparedWhileCatchingUp
		}
	}
	if qm.isOnUnrecordedDisk() {
		m.Digest = env.WriteOnUnrecordedDisk
	}
	return m
}
