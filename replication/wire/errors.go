package wire

import (
	"encoding/binary"
	"errors"
	"fmt"

	"kvd/replication/ring"
	"kvd/replication/version"
)

// ErrOverloaded rejects a request because too many are in flight, or because a write stall would
// delay it past its deadline; see also [ErrNoLeader]. Nothing was executed.
var ErrOverloaded = errors.New("overloaded")

// ErrNoLeader rejects a forwarded write that is too old to wait for a new leader, although a quorum
// responds. It is not an [UnavailableError], because a sender may give up early on those. Only
// [Cause] recovers it from a response.
var ErrNoLeader = fmt.Errorf("%w: the write has waited %s of its partition", ErrOverloaded,
	forALeader)

// UnavailableError means that too few replicas responded or are reachable: Got instead of Need. A
// write that fails with it was not started. Got is also 0 if the node does not know how many
// replicas are available.
type UnavailableError struct{ Need, Got int }

func (e *UnavailableError) Error() string {
	if e.Got == 0 {
		return fmt.Sprintf("unavailable: too few replicas (%d required) can serve the request; "+
			"they are down, not ready, failing, or did not respond in time", e.Need)
	}
	if e.Got >= e.Need {
		return fmt.Sprintf("unavailable: %d replicas are available, but the partition is moving "+
			"and too few of them are among its old or its new replicas", e.Got)
	}
	return fmt.Sprintf("unavailable: %d of %d required replicas are available", e.Got, e.Need)
}

// InDoubtError means that a write was started, but fewer replicas than required acknowledged it.
// The write may still reach all replicas, or be lost with those that have it. It matches
// ErrInDoubt. Got is also 0 if the node does not know how many replicas have the write.
type InDoubtError struct{ Need, Got int }

func (e *InDoubtError) Error() string {
	switch {
	case e.Got == 0:
		return "outcome unknown: the write was not confirmed, because a node failed, did not " +
			"respond in time, or was replaced as the partition leader"
	case e.Got >= e.Need:
		return fmt.Sprintf("outcome unknown: %d replicas acknowledged the write, but the "+
			"partition is moving and too few of them are among its old or its new replicas", e.Got)
	}
	return fmt.Sprintf("outcome unknown: %d of %d required replicas acknowledged the write",
		e.Got, e.Need)
}

func (e *InDoubtError) Unwrap() error { return ErrInDoubt }

// EpochError rejects a request that was made for a different topology epoch. Have is the epoch of
// the request, and Want that of the node.
type EpochError struct{ Have, Want uint64 }

func (e *EpochError) Error() string {
	return fmt.Sprintf("the request is for topology epoch %d, but the cluster is at epoch %d",
		e.Have, e.Want)
}

// AppendOpError is [AppendError] for a cluster request, whose errors have further statuses.
func AppendOpError(dst []byte, err error) []byte {
	if resp, ok := appendClusterError(dst, err); ok {
		return resp
	}
	return AppendError(dst, err)
}

// AppendOpWriteError is [AppendWriteError] for a cluster request.
func AppendOpWriteError(dst []byte, err error) []byte {
	if resp, ok := appendClusterError(dst, err); ok {
		return resp
	}
	return AppendWriteError(dst, err)
}

// AppendError appends the response that reports err for o, which may have been executed.
func (o *Op) AppendError(dst []byte, err error) []byte {
	if o.Changes() {
		return AppendOpWriteError(dst, err)
	}
	return AppendOpError(dst, err)
}

// appendClusterError encodes the errors that only cluster requests have.
func appendClusterError(dst []byte, err error) (resp []byte, ok bool) {
	two := func(s Status, a, b uint64) []byte {
		return binary.AppendUvarint(binary.AppendUvarint(append(dst, byte(s)), a), b)
	}
	if e, ok := errors.AsType[*UnavailableError](err); ok {
		return two(StatusUnavailable, uint64(e.Need), uint64(e.Got)), true
	}
	if e, ok := errors.AsType[*InDoubtError](err); ok {
		return two(StatusInDoubtOf, uint64(e.Need), uint64(e.Got)), true
	}
	if e, ok := errors.AsType[*EpochError](err); ok {
		return two(StatusEpoch, e.Have, e.Want), true
	}

	if e, ok := errors.AsType[*ConditionError](err); ok {
		return e.appendTo(append(dst, byte(StatusCondition))), true
	}
	if e, ok := errors.AsType[*CheckError](err); ok {
		dst = binary.AppendUvarint(append(dst, byte(StatusCheck)), uint64(e.Index))
		return e.appendTo(dst), true
	}
	if e, ok := errors.AsType[*NotLeaderError](err); ok {
		return binary.LittleEndian.AppendUint32(append(dst, byte(StatusNotLeader)), e.Node), true
	}

	_, level := errors.AsType[*ring.LevelError](err)
	_, context := errors.AsType[*version.ContextError](err)
	_, change := errors.AsType[*ring.ChangeError](err)
	if level || context || change {
		return AppendText(dst, StatusBadRequest, err), true
	}
	return dst, false
}

// ErrMayBeSloppy is added by the client to an UnavailableError that a sloppy quorum may avoid, so
// that a front end can say how to choose one. It is never sent.
var ErrMayBeSloppy = errors.New("a sloppy quorum also counts nodes that do not own the key, but " +
	"can miss acknowledged writes")
