package cluster

import (
	"errors"
	"time"

	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/internal/settled"
	"kvd/replication/wire"
)

// Vector is a read of many keys by a front end, and its result. It needs ring.HasNewFeatures.
type Vector struct {
	settled.Vector
	Deadline time.Time
	Lease    *budget.Lease // is charged Vector.Bytes after a success
	// Done is called once, by the deadline, on any goroutine, and must not block. After an error,
	// the node may still use the Vector, so the caller must neither read nor reuse it.
	Done func(err error)
}

// ErrContended fails a snapshot whose keys keep changing.
var ErrContended = settled.ErrContended

// ReadVectors passes reads to the core as one batch. It does not block.
func (c *Cluster) ReadVectors(all []*Vector) {
	err := c.admission.checkServing()
	isBacklogged := c.workers.isBacklogged()

	now := time.Now()
	s := c.loop.newStepBatch()
	started := make([]*Vector, 0, len(all))
	for _, v := range all {
		err := checkVector(v, err)
		if err == nil && isBacklogged && !v.EndsHold {
			err = wire.ErrOverloaded
		}
		if err != nil {
			v.Done(err)
			continue
		}
		started = append(started, v)
		call := pendingCall{kind: wire.KindRead, began: now, isAttempt: v.IsOptimistic,
			respond: func(resp []byte) { c.finishVector(v, resp) }}
		if !v.EndsHold {
			call.moreKeys = len(v.Keys) - 1
		}
		s.calls = append(s.calls, call)
	}

	isOpen := c.calls.register(s)
	for i, v := range started {
		if isOpen {
			s.AddVector(s.tokens[i], &v.Vector, v.Deadline.Sub(c.clock.born))
		} else {
			v.Done(wire.ErrDraining)
		}
	}
	c.loop.drive(s)
}

// checkVector returns why v cannot be read. refusal is why the node reads none.
func checkVector(v *Vector, refusal error) error {
	for _, key := range v.Keys {
		if len(key) == 0 || len(key) > wire.MaxObjectKeyBytes {
			return &kv.KeySizeError{Bytes: len(key), Max: wire.MaxObjectKeyBytes}
		}
	}
	return refusal
}

func (c *Cluster) finishVector(v *Vector, resp []byte) {
	if _, err := wire.DecodeResponse(resp); err != nil || v.EndsHold {
		if errors.Is(err, wire.ErrOverloaded) && v.Err != nil { // only the core reports overload
			err = v.Err
		}
		v.Done(err)
		return
	}

	if v.Bytes > budget.FreeBytes {
		// The lease takes over. If the values still counted twice when the caller resumes, it would
		// find an idle node busy.
		v.Lease.Add(v.Bytes)
		v.Reservation.Close()
	} else if v.Bytes > 0 && !v.Lease.TryAdd(v.Bytes) {
		v.Done(budget.ErrExhausted)
		return
	}
	for i, key := range v.Keys {
		c.node.Counters.Keys.Note(key, len(v.Values[i].Value))
	}
	v.Done(nil)
}
