package linear

import (
	"time"

	"kvd/replication/internal/feed/capture"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Mode serves linearizable buckets. It implements env.Mode. The partition leaders run in the data
// shards. The control shard recovers acceptors.
type Mode struct {
	env  *env.Env
	gate env.Gate // delays a write until all members support its features
	// serve passes a request of this node to the shard of its partition.
	serve func(from env.Origin, raw []byte, deadline time.Duration)

	leaderOps    leaderOpTable                  // this node's own leader state
	knownLeaders map[ring.Partition]ring.NodeID // last reported leader of each partition
	slow         slowLeader                     // moves the leadership away from a slow node
	acceptors    acceptorRecovery               // the local acceptors that cannot vote yet
	commits      commitWatch                    // transactions that a failed leader may have left
	missed       missedAccepts                  // writes for which a peer may need a hint
	captures     capture.Recorder               // recent writes that a mirror has asked for
	body         []byte                         // reused buffer for messages; see encode
	response     []byte                         // reused buffer of appendNote
}

// leaderOpTable holds the leaders by partition. An entry is nil until its partition has had a
// request. The table is allocated on first use, because most shards of most nodes never have a
// leader.
type leaderOpTable []*leaderOp

func (t leaderOpTable) get(part ring.Partition) *leaderOp {
	if t == nil {
		return nil
	}
	return t[part]
}

func (t *leaderOpTable) set(part ring.Partition, l *leaderOp) {
	if *t == nil {
		*t = make(leaderOpTable, ring.Partitions)
	}
	(*t)[part] = l
}

// Spec declares the linearizable mode.
var Spec = env.ModeSpec{
	Name:            "linearizable",
	Serves:          func(_ []byte, p version.Policy) bool { return p == version.Linearizable },
	New:             newMode,
	HasSettledReads: true,
	HasTransactions: true,
}

func newMode(e *env.Env, g env.Guards) env.Mode {
	if e.Shard == env.Control {
		e.Replica.SetDisk(e.Config.Disk)
	}
	return &Mode{env: e, gate: g.Gate, serve: g.Serve, captures: newRecorder(e),
		missed:       missedAccepts{awaited: make(map[acceptID]time.Duration)},
		knownLeaders: make(map[ring.Partition]ring.NodeID),
		acceptors:    acceptorRecovery{ops: make(map[ring.Partition]*acceptorRecoveryOp)}}
}

// Routes implements env.Mode.
func (lm *Mode) Routes() env.Routes {
	return env.Routes{
		Messages: env.MessageHandlers{
			env.MsgPaxos:  lm.paxosMessage,
			env.MsgCopies: lm.copiesMessage, env.MsgConfirm: lm.confirmMessage,
			env.MsgSearch: lm.searchMessage,
		},
		Work: env.WorkHandlers{env.ForPaxos: lm.acceptorResponded},
	}
}

// Tick implements env.Mode. It runs the periodic tasks of the shard, and returns when they are next
// due.
func (lm *Mode) Tick() time.Duration {
	if lm.env.Shard != env.Control {
		return min(lm.followVerdict(), lm.watchCommits())
	}
	lm.tickAcceptorRecovery()
	return lm.nextAcceptorRecovery()
}
