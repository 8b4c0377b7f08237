package env

import (
	"time"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// All shards measure how long each replica takes for the work of requests, including the local one.
// The control shard compares these times by the rules of package verdict, and publishes the result.
// The result is a verdict on each member: healthy, slow or silent. It affects only which nodes are
// preferred for a request.

// NoteLatency records how long a node has taken for a request, or has taken so far.
func (e *Env) NoteLatency(id ring.NodeID, k verdict.Kind, part ring.Partition, took time.Duration) {
	if l := e.Links[id]; l != nil {
		l.samples.Add(k, part, took)
	} else if id == e.Self {
		e.shared.samples.Add(k, part, took)
	}
	if e.shared.detector.ClaimUpdate(e.Now.Since) {
		e.Post(Control, e.shared.control.updateVerdicts)
	}
}

// NoteWork records how long the local replica has taken for w. The time is measured by the wall
// clock, but a jump of that clock spoils only a single window of samples.
func (e *Env) NoteWork(w *replica.Work) {
	took := time.Duration(e.Now.WallMillis-w.WallMillis) * time.Millisecond
	switch {
	case w.Result.Durable:
		e.shared.syncedAt.raise(e.Now.Since)
		// A local write is comparable with those of the peers only if this node has sent it to them
		// too, as its coordinator or leader. A slow node is not chosen for these roles. It
		// therefore also measures the writes that it receives as a replica, in order to notice its
		// recovery.
		isOwn := w.For == ForPut || (w.For == ForPaxos && w.From == e.Self)
		isReplicated := w.For == ForPaxos || (w.For == ForPeerWrite && ShardOfID(w.ID) != Control)
		if isOwn || (isReplicated && e.IsSuspect(e.Self)) {
			e.NoteLatency(e.Self, verdict.Write, w.Part, took)
		}
	// The peers are measured by reads of digests. A local read of a value is comparable only if the
	// value cannot come from an object store.
	case w.For == ForPeerRead && w.OnlyDigest, w.For == ForGet && !e.Replica.HasRemoteTables():
		e.NoteLatency(e.Self, verdict.Read, w.Part, took)
	}
}

func (e *Env) updateVerdicts() {
	nodes := make([]verdict.Node, 0, len(e.Place.Members))
	nodes = append(nodes,
		verdict.Node{Name: string(e.Self), Samples: &e.shared.samples, IsSelf: true})
	for _, m := range e.Place.Members {
		if l := e.Links[m.ID]; l != nil {
			nodes = append(nodes, verdict.Node{Name: string(m.ID), Samples: &l.samples,
				RoundTrip: l.roundTrip(), IsSilent: l.isSilent() || !l.Up})
		}
	}
	e.shared.detector.Update(e.Now.Since, nodes)
}

// Slow returns the evidence against the slow node, if there is one.
func (e *Env) Slow() *verdict.Evidence { return &e.slow }

// Verdict ranks a member, which may be this node. A peer also counts as silent if it has been so
// recently, or is about to stop.
func (e *Env) Verdict(id ring.NodeID) verdict.Verdict {
	// The second argument of Of says whether the member is silent. This node counts as silent if
	// its disk has hung since it last completed a write; see NotePendingWrite.
	if id == e.Self {
		return e.Slow().Of(string(id), e.shared.hungAt.get() > e.shared.syncedAt.get())
	}
	l := e.Links[id]
	return e.Slow().Of(string(id), l != nil && l.isSuspect(e.Now.Since))
}

// IsSuspect reports whether a member is the last choice as a coordinator, read source or leader.
func (e *Env) IsSuspect(id ring.NodeID) bool { return e.Verdict(id) != verdict.Healthy }

// hungAfter is how long a disk may complete no write until its node counts itself as silent.
const hungAfter = time.Second

// NotePendingWrite records that a local write has been pending since began. It reports whether the
// disk hangs, which ends with the next completed write.
func (e *Env) NotePendingWrite(began time.Duration) bool {
	isHung := e.Now.Since >= max(began, e.shared.syncedAt.get())+hungAfter+e.Slack()
	if isHung {
		e.shared.hungAt.raise(e.Now.Since)
	}
	return isHung
}

// HasDiskHungSince reports whether NotePendingWrite has found the disk hanging after t.
func (e *Env) HasDiskHungSince(t time.Duration) bool { return e.shared.hungAt.get() > t }
