package replication

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// explainOp queries every node that may have a key, for kvd explain.
type explainOp struct {
	id       uint64
	from     origin
	op       wire.Op
	part     ring.Partition
	deadline time.Duration
	nodes    []wire.ReplicaHas
	objects  []version.Object
	round    *explainRound // nil if the key is in no linearizable bucket
	waiting  int
}

// explainTimeout is how long an explanation waits for nodes that do not respond.
const explainTimeout = 500 * time.Millisecond

func (c *Core) startExplain(from origin, op wire.Op, deadline time.Duration) {
	e := &explainOp{id: c.newID(), from: from, op: op, part: ring.PartitionOf(op.Key),
		deadline: min(deadline, c.now.Since+explainTimeout)}
	c.begin(e.id, e)
	c.wakeAt(e.id, e.deadline)
	if c.isLinearizable(op.Key) {
		e.askRound(c)
	}
	owners := c.place.Owners(e.part)
	nodes := slices.Concat(c.place.Writers(e.part), c.place.Fallbacks(e.part)) // owners come first
	for i, id := range nodes {
		e.nodes = append(e.nodes, wire.ReplicaHas{Node: id, Owner: i < len(owners),
			State: c.verdict(id).String(), Answer: "none"})
		e.waiting++
		if id == c.self {
			c.do(&Work{Kind: WorkRead, For: forGet, ID: e.id, Part: e.part, Key: op.Key})
			continue
		}
		c.send(id, ClassRequest, &peerMessage{kind: peerRead, id: e.id, key: op.Key})
	}
}

// has records the object of one node.
func (e *explainOp) has(c *Core, node ring.NodeID, o version.Object, a ack) {
	for i := range e.nodes {
		r := &e.nodes[i]
		if r.Node != node || r.Answer != "none" {
			continue
		}
		e.waiting--
		switch {
		case a != ackOK:
			r.Answer = "failed"
		case len(o.Clock) == 0:
			r.Answer = "nothing"
		default:
			r.Answer = "object"
			r.Digest = fmt.Sprintf("%016x", o.Digest())
			r.Siblings = c.explained(o.Siblings)
			for _, d := range o.Clock {
				r.Clock = append(r.Clock, c.dotName(d))
			}
			e.objects = append(e.objects, o)
		}
	}
	if e.waiting == 0 {
		e.finish(c)
	}
}

func (c *Core) dotName(d version.Dot) string {
	if d.Actor == cas.Actor {
		return cas.At(d.Seq).String()
	}
	name := fmt.Sprintf("%08x", d.Actor.Node())
	if m, ok := c.place.ByNumber(d.Actor.Node()); ok {
		name = string(m.ID)
	}
	return fmt.Sprintf("%s.%d:%d", name, d.Actor.Incarnation(), d.Seq)
}

func (c *Core) explained(siblings []version.Sibling) (all []wire.ExplainedItem) {
	for _, s := range siblings {
		item := wire.ExplainedItem{Dot: c.dotName(s.Dot), Tombstone: s.Tombstone,
			Written: time.UnixMilli(int64(s.Stamp >> 16)).UTC().Format(time.RFC3339Nano),
			Bytes:   len(s.Value)}
		if s.Dot.Actor == cas.Actor {
			item.Written, item.Version = "", uint64(s.Stamp)
		}
		if s.Expires > 0 {
			item.Expires = time.UnixMilli(int64(s.Expires)).UTC().Format(time.RFC3339Nano)
		}
		all = append(all, item)
	}
	return all
}

func (e *explainOp) wake(c *Core) {
	if c.now.Since >= e.deadline {
		e.finish(c)
	}
}

func (e *explainOp) finish(c *Core) {
	c.end(e.id)
	var merged version.Object
	policy := c.cfg.Policy(e.op.Key)
	for _, o := range e.objects {
		merged = version.Merge(merged, o, policy)
	}
	now := c.expiryTime()
	x := wire.Explanation{Key: string(e.op.Key), Partition: e.part, Epoch: c.place.Epoch,
		Bucket: policy.String(), Owners: c.place.Owners(e.part),
		Fallbacks: c.place.Fallbacks(e.part), Replicas: e.nodes, HintsOwed: map[ring.NodeID]int{},
		Winner: c.explained(merged.Siblings), WinnerWhy: why(e.objects, &merged, policy, now),
		AnsweredBy: c.self}
	if e.round != nil {
		x.Round = &e.round.ExplainedRound
	}
	if len(merged.Clock) > 0 {
		x.Context = base64.RawURLEncoding.EncodeToString(
			version.EncodeContext(merged.Clock, merged.MaxStamp(), c.cfg.Cluster, e.op.Key))
	}
	for _, m := range c.place.Members {
		if n := c.replica.Hints().Of(m.ID.Number()); n > 0 {
			x.HintsOwed[m.ID] = n
		}
	}
	text, err := json.Marshal(x)
	if err != nil {
		panic(err) // all fields can be encoded
	}
	c.answer(e.from, append([]byte{byte(wire.StatusOK)}, text...))
}

// why says in a sentence how the merged object came about.
func why(objects []version.Object, merged *version.Object, p version.Policy, now int64) string {
	same := true
	for i := range objects {
		same = same && objects[i].Digest() == merged.Digest()
	}
	live := len(merged.ValuesAt(now))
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
