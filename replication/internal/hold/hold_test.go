package hold

import (
	"errors"
	"testing"
	"time"

	"kvd/replication/wire"
)

const maxWait = 5 * time.Second

// scene drives a Table as a node does.
type scene struct {
	*testing.T
	table Table
	now   time.Duration
}

type client struct {
	Request
	op      *wire.Op
	isWoken bool
}

func (c *client) WakeForHold() { c.isWoken = true }

func (s *scene) newClient(txn *wire.Txn) *client {
	c := &client{op: wire.NewTransact(txn)}
	c.Request = Request{Waker: c, Limit: s.now + maxWait, Length: Time}
	return c
}

func (s *scene) reader(keys ...string) *client {
	txn := &wire.Txn{Hold: true}
	for _, key := range keys {
		txn.Reads = append(txn.Reads, []byte(key))
	}
	return s.newClient(txn)
}

func (s *scene) writer(key string, checks ...wire.Check) *client {
	return s.newClient(&wire.Txn{Checks: checks, Writes: []wire.TxnWrite{{Key: []byte(key)}}})
}

func atVersion(key string, version uint64) wire.Check {
	return wire.Check{Key: []byte(key), If: wire.IfVersion, At: version}
}

func (s *scene) waits(c *client, want time.Duration) {
	s.Helper()
	c.isWoken = false
	if wait, err := s.table.Admit(&c.Request, c.op, s.now); wait != want || err != nil {
		s.Fatalf("it waits for %v, want %v: %v", wait, want, err)
	}
}

// runs executes a request that must not wait. Its reads find the given version.
func (s *scene) runs(c *client, version uint64, err error) {
	s.Helper()
	s.waits(c, 0)
	s.table.Leave(&c.Request)
	var result wire.TxnResult
	for range c.op.Txn.Reads {
		result.Reads = append(result.Reads, wire.KeyState{Version: version, Revision: version})
	}
	s.table.Done(&c.Request, c.op.Txn, &result, err, s.now)
}

func (s *scene) isWoken(c *client) {
	s.Helper()
	if !c.isWoken {
		s.Fatal("it was not woken")
	}
}

func TestReadsTakeTurnsInOrderOfArrival(t *testing.T) {
	s := &scene{T: t}
	second, third := s.reader("a", "b", "a"), s.reader("b")
	s.runs(s.reader("a"), 1, nil)
	s.waits(second, Time)
	s.waits(third, maxWait) // b is free, but wanted by an earlier read

	s.runs(s.newClient(&wire.Txn{Reads: [][]byte{[]byte("a")}}), 1, nil)
	s.waits(second, Time)

	s.runs(s.writer("a", atVersion("a", 1)), 0, nil)
	s.isWoken(second)
	s.runs(second, 2, nil)
	s.isWoken(third)
	s.waits(third, Time)

	s.runs(s.newClient(&wire.Txn{Checks: []wire.Check{atVersion("a", 2), atVersion("b", 2)}}), 0, nil)
	s.runs(third, 2, nil)
	s.runs(s.writer("b", atVersion("b", 2)), 0, nil)
	if len(s.table.keys) > 0 {
		t.Errorf("the table keeps %v", s.table.keys)
	}
}

// Such as the buyers of an item that is sold out.
func TestReadsThatNoWriteFollowsStopWaiting(t *testing.T) {
	s := &scene{T: t}
	s.runs(s.reader("a"), 1, nil)
	for range maxLapses {
		next := s.reader("a")
		s.waits(next, Time)
		s.now += Time
		s.runs(next, 1, nil)
	}
	for range 100 {
		s.now += Time / 10
		s.runs(s.reader("a"), 1, nil)
	}

	// A holder that renews its turn is still at work.
	s.runs(s.newClient(&wire.Txn{Hold: true, Checks: []wire.Check{atVersion("a", 1)}}), 0, nil)
	next := s.reader("a")
	s.waits(next, Time)
	s.runs(s.writer("a", atVersion("a", 1)), 0, nil)
	s.runs(next, 2, nil)
	s.waits(s.reader("a"), Time)
}

func TestLateCommitDoesNotEndTheNextTurn(t *testing.T) {
	s := &scene{T: t}
	s.runs(s.reader("a", "own"), 1, nil)
	s.runs(s.writer("a", atVersion("a", 1)), 0, nil) // of another client, which has read without a hold
	s.runs(s.reader("a"), 2, nil)

	s.runs(s.writer("a", atVersion("a", 1), atVersion("own", 1)), 0, new(wire.CheckError))
	s.waits(s.reader("a"), Time)
	s.runs(s.reader("own"), 1, nil)
}

func TestFailedCommitOfTheHolderEndsItsTurn(t *testing.T) {
	s := &scene{T: t}
	s.runs(s.reader("a"), 1, nil)
	s.runs(s.writer("a", atVersion("a", 1), atVersion("other", 7)), 0, new(wire.CheckError))
	s.runs(s.reader("a"), 0, wire.ErrOverloaded) // and so does a failed read
	s.runs(s.reader("a"), 1, nil)
}

func TestEarlierWriteDoesNotEndATurnWhoseReadIsRunning(t *testing.T) {
	s := &scene{T: t}
	write, read := s.writer("a"), s.reader("a")
	s.waits(write, 0)
	s.waits(read, 0)
	s.table.Leave(&read.Request)
	s.table.Done(&write.Request, write.op.Txn, nil, nil, s.now)
	s.waits(s.reader("a"), Time)
}

func TestWriteWaitsForOneHoldAndPrecedesTheNextRead(t *testing.T) {
	s := &scene{T: t}
	next := s.reader("a")
	bounded := s.writer("a", wire.Check{Key: []byte("a"), If: wire.IfAtLeast}, atVersion("other", 0))
	s.runs(s.reader("a"), 1, nil)
	s.waits(next, Time)
	s.waits(bounded, Time)

	s.now += Time // the holder has vanished
	s.waits(next, maxWait-Time)
	s.runs(bounded, 0, nil)
	s.isWoken(next)
	s.runs(next, 2, nil)
}

func TestRenewalsAndWaitsAreBounded(t *testing.T) {
	s := &scene{T: t}
	s.runs(s.reader("a"), 1, nil)
	impatient, next := s.reader("a"), s.reader("a")
	impatient.Limit = Time / 2
	s.waits(impatient, Time/2)
	s.waits(next, maxWait)
	for range MaxReaders - 2 {
		s.waits(s.reader("a"), maxWait)
	}
	extra := s.reader("a")
	if _, err := s.table.Admit(&extra.Request, extra.op, s.now); !errors.Is(err, wire.ErrOverloaded) {
		t.Errorf("a read beyond the limit: %v", err)
	}

	s.now = Time / 2
	s.runs(impatient, 1, nil) // without a hold
	for ; s.now < MaxTime; s.now += Time / 2 {
		s.runs(s.newClient(&wire.Txn{Checks: []wire.Check{atVersion("a", 1)}, Hold: true}), 0, nil)
		s.waits(next, min(Time, MaxTime-s.now))
	}
	s.runs(next, 1, nil)
}

// A renewal can overtake the read of its own client.
func TestReadDoesNotWaitForAHoldOfARenewal(t *testing.T) {
	s := &scene{T: t}
	s.runs(s.newClient(&wire.Txn{Checks: []wire.Check{atVersion("a", 1)}, Hold: true}), 0, nil)
	s.runs(s.reader("a"), 1, nil)
}

func TestOptimisticWriteDoesNotOvertakeTheHolder(t *testing.T) {
	s := &scene{T: t}
	optimistic := func(key string) *client {
		c := s.writer(key, atVersion("b", 1), atVersion("a", 1))
		c.op.Txn.IsOptimistic = true
		return c
	}
	s.runs(s.reader("a"), 1, nil)

	c := optimistic("a")
	_, err := s.table.Admit(&c.Request, c.op, s.now)
	if failed, ok := errors.AsType[*wire.CheckError](err); !ok || failed.Index != 1 {
		t.Fatalf("got %v, want a failure of the check of a", err)
	}
	s.table.Done(&c.Request, c.op.Txn, nil, err, s.now)
	s.runs(optimistic("b"), 0, nil) // it only reads a
	next := s.reader("a")
	s.waits(next, Time) // neither has ended the hold

	s.now += Time
	s.runs(optimistic("a"), 0, nil)
}

func TestOptimisticBlindWriteYieldsToALaterReadOfACycle(t *testing.T) {
	s := &scene{T: t}
	later := s.reader("a", "b")
	later.op.Txn.HasTurn = true
	s.runs(later, 1, nil)

	c := s.writer("b", atVersion("c", 1), atVersion("a", 1))
	c.op.Txn.IsOptimistic = true
	_, err := s.table.Admit(&c.Request, c.op, s.now)
	if failed, ok := errors.AsType[*wire.CheckError](err); !ok || failed.Index != 1 {
		t.Fatalf("got %v, want a failure of the check of a", err)
	}
	s.waits(s.reader("a"), Time)
}

func TestLongHoldOfALaterReadDefersOnlyShortReads(t *testing.T) {
	s := &scene{T: t}
	later := s.reader("a")
	later.op.Txn.HasTurn, later.op.Txn.HoldMillis = true, 5000
	s.runs(later, 1, nil)
	short, long := s.reader("a"), s.reader("a")
	s.waits(short, Time)
	s.table.Leave(&short.Request)
	long.op.Txn.HoldMillis = 5000
	s.waits(long, 0)
}
