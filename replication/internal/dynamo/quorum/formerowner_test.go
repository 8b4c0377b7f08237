package quorum_test

import (
	"errors"
	"testing"
	"time"

	"kvd/replication/internal/dynamo/quorum"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/wire"
)

// A write that is forwarded to a node that has just stopped being an owner stores nothing. It must
// fail definitely, so that it is retried.
func TestWriteAtAFormerOwnerIsNotInDoubt(t *testing.T) {
	e := sim.NewPartitionMove(t, 0, 0)
	queried := e.OtherOwners[0]
	e.NewOwner.Do(func(c *sim.Core) {
		quorum.ResumeWrite(c.Quorum(), env.Origin{Node: queried.ID, Token: 1}, wire.Op{Key: []byte(e.Key(1))}, 2,
			replica.ErrStale)
		m, err := env.DecodeMessage(c.Env.Effects[len(c.Env.Effects)-1].Message)
		if err != nil || m.Kind != env.MsgForwarded {
			t.Fatalf("the response is %v, %v", m.Kind, err)
		}
		if _, err := wire.DecodeResponse(m.Body); errors.Is(err, wire.ErrInDoubt) {
			t.Error(err)
		}
	})
}

// A node that stops being an owner between the rounds of a write must not store it, because no
// hint would ever remove that copy.
func TestFormerOwnerKeepsNoWrite(t *testing.T) {
	e := sim.NewPartitionMove(t, 0, 0)
	key := e.Key(1)
	e.NewOwner.Do(func(c *sim.Core) {
		op := wire.Op{Key: []byte(key), Value: []byte("v")}
		quorum.ResumeWrite(c.Quorum(), env.Origin{Node: e.OtherOwners[0].ID, Token: 1}, op, 1, nil)
	})
	e.RunFor(time.Second)
	if left := e.Holds(e.NewOwner); len(left) > 0 {
		t.Errorf("the previous owner stores %v", left)
	}
}
