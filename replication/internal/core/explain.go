package core

import (
	"encoding/base64"
	"fmt"
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// explainOp serves kvd explain. It reads a key from every node that may have it, owners and
// fallback replicas alike, and reports what each one has and what results from merging their
// objects. It repairs nothing.
type explainOp struct {
	shard    *Shard
	id       uint64
	from     env.Origin
	op       wire.Op
	part     ring.Partition
	deadline time.Duration
	nodes    []wire.ReplicaHas // one report for each node that was asked
	objects  []version.Object  // of the nodes that have the key
	round    *explainRound     // Paxos state (explain_linear.go); nil unless linearizable
	waiting  int               // the number of outstanding responses
}

// explainTimeout is how long an explanation waits for nodes that do not respond.
const explainTimeout = 500 * time.Millisecond

func (s *Shard) startExplain(from env.Origin, op wire.Op, deadline time.Duration) {
	if cas.IsCommitKey(op.Key) { // a commit record would reveal the values of other keys
		s.Env.Reject(from, replica.ErrReservedKey)
		return
	}

	ex := &explainOp{shard: s, id: s.Env.NewID(), from: from, op: op,
		part: ring.PartitionOf(op.Key), deadline: min(deadline, s.Env.Now.Since+explainTimeout)}
	s.Env.Begin(ex.id, ex)
	s.Env.WakeAt(ex.id, ex.deadline)
	if s.Env.IsLinearizable(op.Key) {
		ex.queryRound(s.Env)
	}

	owners := s.Env.Place.Owners(ex.part)
	// Owners come first.
	nodes := slices.Concat(s.Env.Place.Writers(ex.part), s.Env.Place.Fallbacks(ex.part))
	for i, id := range nodes {
		ex.nodes = append(ex.nodes, wire.ReplicaHas{Node: id, Owner: i < len(owners),
			State: s.Env.Liveness(id).String(), Response: "none"})
		ex.waiting++
		if id == s.Env.Self {
			s.Env.Do(&replica.Work{Kind: replica.WorkRead, For: env.ForExplain, ID: ex.id,
				Part: ex.part, Key: op.Key})
			continue
		}
		s.Env.Send(id, env.ClassRequest, &env.Message{Kind: env.MsgRead, ID: ex.id, Key: op.Key})
	}
}

// record stores the object of one node.
func (ex *explainOp) record(e *env.Env, node ring.NodeID, o version.Object, a env.Ack) {
	for i := range ex.nodes {
		r := &ex.nodes[i]
		if r.Node != node || r.Response != "none" {
			// This is another node, or the response is a duplicate.
			continue
		}

		ex.waiting--
		switch {
		case a != env.AckOK:
			r.Response = "failed"
		case len(o.Clock) == 0:
			r.Response = "nothing"
		default:
			r.Response = "object"
			r.Digest = fmt.Sprintf("%016x", o.Digest())
			r.Siblings = ex.shard.explainSiblings(o.Siblings)
			for _, d := range o.Clock.Writes() {
				r.Clock = append(r.Clock, ex.shard.dotName(d))
			}
			ex.objects = append(ex.objects, o)
		}
	}

	if ex.waiting == 0 {
		ex.finish(e)
	}
}

// dotName formats the ID of a write as node.incarnation:sequence or, for a linearizable write, as
// its Paxos position.
func (s *Shard) dotName(d version.Dot) string {
	if d.Actor == cas.Actor {
		return cas.At(d.Seq).String()
	}
	name := fmt.Sprintf("%08x", d.Actor.Node())
	if m, ok := s.Env.Place.ByNumber(d.Actor.Node()); ok {
		name = string(m.ID)
	}
	return fmt.Sprintf("%s.%d:%d", name, d.Actor.Incarnation(), d.Seq)
}

func (s *Shard) explainSiblings(siblings []version.Sibling) (all []wire.ExplainedItem) {
	for _, x := range siblings {
		// Above its low 16 bits, a timestamp holds Unix milliseconds. In a linearizable bucket, the
		// field holds the version of the key instead.
		item := wire.ExplainedItem{Dot: s.dotName(x.Dot), Tombstone: x.Tombstone,
			Written: time.UnixMilli(int64(x.Stamp >> 16)).UTC().Format(time.RFC3339Nano),
			Bytes:   len(x.Value)}
		if x.Dot.Actor == cas.Actor {
			item.Written = ""
			item.Version = uint64(x.Stamp)
		}
		if x.Expires > 0 {
			item.Expires = time.UnixMilli(int64(x.Expires)).UTC().Format(time.RFC3339Nano)
		}
		all = append(all, item)
	}
	return all
}

func (ex *explainOp) Wake(e *env.Env) {
	if e.Now.Since >= ex.deadline {
		ex.finish(e)
	}
}

func (ex *explainOp) finish(e *env.Env) {
	e.End(ex.id)
	var merged version.Object
	policy := e.Config.Policy(ex.op.Key)
	for _, o := range ex.objects {
		merged = version.Merge(merged, o, policy)
	}

	now := e.Clocks.ExpiryTime()
	x := wire.Explanation{Key: string(ex.op.Key), Partition: ex.part, Epoch: e.Place.Epoch,
		Bucket: policy.String(), Owners: e.Place.Owners(ex.part),
		Fallbacks: e.Place.Fallbacks(ex.part), Replicas: ex.nodes,
		HintsPending: map[ring.NodeID]int{},
		Winner:       ex.shard.explainSiblings(merged.Siblings),
		WinnerWhy:    explainWinner(ex.objects, &merged, policy, now),
		Responder:    e.Self}

	if ex.round != nil {
		x.Round = &ex.round.ExplainedRound
	}
	if len(merged.Clock) > 0 {
		x.Context = base64.RawURLEncoding.EncodeToString(
			version.EncodeContext(merged.Clock, merged.MaxStamp(), e.Config.Cluster, ex.op.Key))
	}

	for _, m := range e.Place.Members {
		if n := replica.PendingHints(e.Replica, m.ID.Number()); n > 0 {
			x.HintsPending[m.ID] = n
		}
	}
	e.RespondJSON(ex.from, x)
}

// explainWinner says in a sentence how the merged object came about.
func explainWinner(objects []version.Object, merged *version.Object, p version.Policy,
	now int64) string {
	same := true
	for i := range objects {
		same = same && objects[i].Digest() == merged.Digest()
	}

	live := len(merged.ValuesAt(now))
	isBlind := func(s version.Sibling) bool { return s.IsBlind }
	switch {
	case len(objects) == 0:
		return "none of the nodes that responded has the key"
	case merged.HasExpired(now) && live == 0:
		return "the value has expired"
	case merged.Deleted():
		return "the key was deleted: the tombstone supersedes every value"
	case live > 1:
		return fmt.Sprintf("%d writes were concurrent: all are kept as siblings until a write "+
			"with the context of a read replaces them", live)
	case slices.ContainsFunc(merged.Siblings, isBlind) && len(merged.Siblings) > 1:
		return "writes were concurrent: of those without a context, reads return the latest"
	case same:
		return "all nodes that have the key agree"
	case p == version.Linearizable:
		return "this is the latest value accepted through Paxos"
	case p == version.LastWriterWins:
		return "this value supersedes those of the other replicas, or has a later timestamp " +
			"(last-write-wins)"
	}

	return "this value supersedes those of the other replicas"
}

// ReadAcked records a peer's object.
func (ex *explainOp) ReadAcked(e *env.Env, from ring.NodeID, m *env.Message) {
	o := version.Object{}
	err := error(nil)
	if len(m.Object) > 0 {
		o, err = version.DecodeObject(append([]byte(nil), m.Object...))
	}
	if err != nil {
		e.Counts.Malformed++
		m.Ack = env.AckCorrupt
	}
	ex.record(e, from, o, m.Ack)
}

// explainWork records this node's object.
func (s *Shard) explainWork(w *replica.Work) {
	if ex, ok := s.Env.Ops[w.ID].(*explainOp); ok {
		ex.record(s.Env, s.Env.Self, w.Result.Object, env.AckOf(w.Result.Err))
	}
}
