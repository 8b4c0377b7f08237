package cluster

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file sends evictions and flushes to the partition leaders. A flush here is the deletion of
// all keys with a prefix, not a memtable flush. Both remove many keys of a linearizable bucket at
// once by raising a floor: a position in the partition's order of writes, at or below which the
// records with a prefix count as absent. Each replica deletes those records later, in a sweep.
// Package floor has the rules.

// leaders is a client of its own member, which sends these requests. It implements node.Leaders.
type leaders struct{ c *Cluster }

// remove executes an eviction or a flush in one partition. A write to a full cache waits for an
// eviction (see awaitEviction), but this request never does. It is addressed to the key of the
// partition's commit record, which routes it to the leader of that partition.
func (l leaders) remove(ctx context.Context, part ring.Partition,
	r floor.Removal) (floor.Count, error) {
	if err := errors.Join(ctx.Err(), l.c.admission.checkServing()); err != nil {
		return floor.Count{}, err
	}

	response := make(chan []byte, 1)
	l.c.Start([][]byte{r.Request(cas.CommitKey(part)).Encode()},
		[]time.Time{wire.DeadlineOf(ctx, wire.DefaultTimeout)},
		[]func([]byte){func(b []byte) { response <- b }})

	body, err := wire.DecodeResponse(<-response)
	if err != nil {
		return floor.Count{}, err
	}
	return floor.DecodeCount(body)
}

// Partitions lists first the partitions that this node usually leads, as their first owner.
func (l leaders) Partitions() []ring.Partition {
	var own, others []ring.Partition
	place := l.c.placement()
	for part := range ring.Partition(ring.Partitions) {
		if place.Owners(part)[0] == l.c.options.Self {
			own = append(own, part)
		} else {
			others = append(others, part)
		}
	}
	return append(own, others...)
}

func (l leaders) Transact(ctx context.Context, txn *wire.Txn) error {
	request := wire.NewTransact(txn).AppendTo(nil)
	response, _ := LocalCaller{l.c}.Call(ctx, request, nil) // the response encodes any error
	_, err := wire.DecodeResponse(response)
	return err
}

func (l leaders) Round(part ring.Partition) uint64 { return l.c.replica.PromisedRound(part) }

// RaiseFloor evicts the keys of a cache bucket in one partition whose positions are at most upTo,
// and returns their number and size. It spares companion keys (internal keys that belong to another
// key; see ring.Companion), keys without an expiry, and keys that were read within the period idle.
func (l leaders) RaiseFloor(ctx context.Context, bucket string, part ring.Partition,
	upTo cas.At, idle time.Duration) (keys, bytes int64, err error) {
	f := floor.Floor{Scope: floor.Scope{Prefix: bucket + "/"}, At: uint64(upTo)}
	evicted, err := l.remove(ctx, part, floor.Removal{Floor: f, Idle: idle})
	return evicted.Keys, evicted.Bytes, err
}

// Floor returns the position up to which the local replica knows a bucket to be evicted.
func (l leaders) Floor(bucket string, part ring.Partition) cas.At {
	return cas.At(replica.FloorsOf(l.c.replica, part).Of(floor.Scope{Prefix: bucket + "/"}))
}

func (l leaders) AwaitSweeps(ctx context.Context) error {
	const poll = 2 * time.Millisecond
	for part := range ring.Partition(ring.Partitions) {
		for replica.NeedsSweep(l.c.replica, part) {
			if err := errors.Join(ctx.Err(), l.c.admission.checkServing()); err != nil {
				return err
			}
			time.Sleep(poll)
		}
	}
	return nil
}

const (
	flushWorkers  = 128 // partitions that are flushed concurrently, so that they share syncs
	flushAttempts = 3   // for each partition; a change of leader fails one
)

// FlushKeys deletes the keys with a prefix in a linearizable bucket, in a time that does not depend
// on their number. It keeps companion keys and, unless except is empty, the keys with that prefix.
// Each partition is flushed atomically, and remembers the prefix forever.
//
// After an error, some keys may remain. Unless it matches wire.ErrInDoubt, the call has no further
// effect, and the caller may delete those keys one by one. That is necessary with a change feed
// and with tiered storage.
//
// It is meant for the kvd server, and checks no access rights. Programs use DeleteRange of a
// client.
func (c *Cluster) FlushKeys(ctx context.Context, prefix, except []byte) error {
	scope := floor.Scope{Prefix: string(prefix), Except: string(except), IsFlush: true}
	var next atomic.Int64
	var failures [flushWorkers]error
	var workers sync.WaitGroup
	for i := range failures {
		workers.Go(func() {
			// The workers share the counter of the next partition. A failure moves it to the end,
			// which stops all of them.
			for part := next.Add(1) - 1; part < ring.Partitions; part = next.Add(1) - 1 {
				failures[i] = leaders{c}.flushPartition(ctx, ring.Partition(part), scope)
				if failures[i] != nil {
					next.Store(ring.Partitions)
				}
			}
		})
	}

	workers.Wait()
	var worst error
	for _, err := range failures {
		worst = worseFlushError(worst, err)
	}
	return worst
}

func (l leaders) flushPartition(ctx context.Context, part ring.Partition,
	scope floor.Scope) (worst error) {
	for range flushAttempts {
		_, err := l.remove(ctx, part, floor.Removal{Floor: floor.Floor{Scope: scope}})
		if err == nil {
			return nil
		}
		worst = worseFlushError(worst, err)
		if errors.Is(err, wire.ErrBadRequest) {
			break
		}
	}
	return worst
}

// worseFlushError prefers an unknown outcome to any other error.
func worseFlushError(a, b error) error {
	if a == nil || errors.Is(b, wire.ErrInDoubt) {
		return b
	}
	return a
}
