package sender

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestLastRetryDoesNotHideOverload(t *testing.T) {
	unavailable := &wire.UnavailableError{Need: 2}
	for _, c := range []struct {
		last, err error
		left      time.Duration
		want      bool
	}{
		{wire.ErrOverloaded, unavailable, time.Millisecond, true},
		{wire.ErrOverloaded, unavailable, time.Second, false},
		{wire.ErrOverloaded, wire.ErrInDoubt, 0, false},
		{nil, unavailable, 0, false},
	} {
		if got := isCutShort(c.last, c.err, c.left); got != c.want {
			t.Errorf("%v after %v, with %v left: %v", c.err, c.last, c.left, got)
		}
	}
}

// An event is a response, a failure of the transport, or nil for the end of the route.
type event any

func refusedWith(err error) []byte { return wire.AppendOpWriteError(nil, err) }

// replay passes events to a call, each 10 ms after its attempt, and describes the attempts and the actions.
func replay(op wire.Op, l Limits, events ...event) (trace string, err error) {
	l.Deadline = 10 * time.Second
	c, now := New(l, 1), time.Duration(0)
	to := Target{TakesAttempts: true, IsLinearizable: op.Kind == wire.KindChange, Peer: new(Peer),
		Tickets: new(attempt.Table)}
	to.Peer.Clock.Assume(epoch, 0)
	to.Tickets.Set(ring.PartitionOf(op.Key), attempt.Ticket{At: 1 << 24})
	var words []string
	var next Action
	for _, e := range events {
		if e != nil {
			sent := c.Prepare(&op, to, now)
			words = append(words, describe(&sent))
			now += 10 * time.Millisecond
		}
		switch e := e.(type) {
		case []byte:
			next = c.Responded(&op, e, now)
		case error:
			next = c.Failed(&op, e, now)
		default:
			next = c.RouteEnded(&op, now)
		}
		if next.At > now {
			words, now = append(words, "wait"), next.At
		}
		words = append(words, [...]string{"route", "next", "same", "finish"}[next.Step])
	}
	return strings.Join(words, " "), next.Err
}

func describe(sent *wire.Op) string {
	a, err := attempt.Decode(sent.Attempt)
	switch {
	case sent.Floor != 0:
		return "repeat"
	case sent.Ceiling != 0:
		return "bounded"
	case err == nil && a.IsInquiry:
		return "inquiry"
	case err == nil:
		return "tracked"
	}
	return "plain"
}

func TestActionsOfCalls(t *testing.T) {
	get, put, add := wire.Op{Kind: wire.KindRead}, wire.Op{Kind: wire.KindWrite}, wire.Op{Kind: wire.KindChange}
	users := wire.Op{Kind: wire.KindUsers, Change: []byte("x")}
	ok := wire.AppendWritten(nil, nil, nil)
	written, applied, notApplied := AppendClock(ok, epoch), attempt.Wrap(nil, ok), attempt.Wrap(nil, nil)
	silence, down := fmt.Errorf("%w: silent", wire.ErrInDoubt), &ConnError{"a", errors.New("down")}
	cutOff := refusedWith(&wire.InDoubtError{Need: 2, Got: 1})
	late := Refusal{WallMillis: epoch}.Encode()
	noCeiling := refusedWith(&wire.MessageError{Kind: wire.KindWrite, Reason: "the bucket takes no ceiling"})
	for name, c := range map[string]struct {
		op     wire.Op
		limits Limits
		events []event
		want   string
		err    error
	}{
		"a read outlasts an outage": {get, Limits{}, []event{down, refusedWith(wire.ErrDraining), nil, ok},
			"plain next plain next wait route plain finish", nil},
		"a put is repeated after its margin": {put, Limits{}, []event{silence, written},
			"bounded wait next repeat finish", nil},
		"a refused put needs no floor": {put, Limits{}, []event{late, down, written},
			"bounded same bounded next bounded finish", nil},
		"a node that keeps refusing is left": {put, Limits{}, []event{late, late, late, late},
			"bounded same bounded same bounded same bounded next", nil},
		"a refusal does not end the doubt": {put, Limits{}, []event{silence, refusedWith(wire.ErrTooManySiblings)},
			"bounded wait next repeat finish", wire.ErrInDoubt},
		"the doubt of a node with peers is final": {put, Limits{},
			[]event{refusedWith(&wire.InDoubtError{Need: 3, Got: 2})}, "bounded finish", wire.ErrInDoubt},
		"a put leaves a cut-off node": {put, Limits{}, []event{cutOff, written},
			"bounded wait next repeat finish", nil},
		"an increment leaves a cut-off node": {add, Limits{}, []event{cutOff, applied},
			"tracked next inquiry finish", nil},
		"a second doubt is final": {put, Limits{}, []event{cutOff, cutOff},
			"bounded wait next repeat finish", wire.ErrInDoubt},
		"a doubt does not wait for dead nodes": {put, Limits{}, []event{cutOff, down, nil},
			"bounded wait next repeat next finish", wire.ErrInDoubt},
		"a rejected ceiling is omitted": {put, Limits{}, []event{noCeiling, silence},
			"bounded same plain finish", wire.ErrInDoubt},
		"a repeat never loses its floor": {put, Limits{}, []event{silence, noCeiling, written},
			"bounded wait next repeat next repeat finish", nil},
		"an applied increment is not repeated": {add, Limits{}, []event{silence, silence, applied},
			"tracked next inquiry next inquiry finish", nil},
		"a lost increment is repeated": {add, Limits{}, []event{silence, notApplied, applied},
			"tracked next inquiry same tracked finish", nil},
		"an inquiry can end the doubt": {add, Limits{},
			[]event{silence, attempt.Wrap(nil, refusedWith(wire.ErrDenied))},
			"tracked next inquiry finish", wire.ErrDenied},
		"an untracked write is not repeated": {users, Limits{}, []event{silence}, "plain finish", wire.ErrInDoubt},
		"a relay passes errors on": {put, Limits{IsRelay: true}, []event{refusedWith(wire.ErrOverloaded)},
			"bounded finish", wire.ErrOverloaded},
		"a relay leaves faulty owners": {put, Limits{IsRelay: true},
			[]event{refusedWith(kv.ErrReadOnly), refusedWith(&kv.CorruptError{}), written},
			"bounded next bounded next bounded finish", nil},
		"a relay makes one round": {put, Limits{IsRelay: true},
			[]event{refusedWith(kv.ErrDiskFull), nil}, "bounded next finish", kv.ErrDiskFull},
		"a relay does not repeat an unknown outcome": {put, Limits{IsRelay: true}, []event{cutOff},
			"bounded finish", wire.ErrInDoubt},
		"a full disk does not end the doubt of a relay": {put, Limits{IsRelay: true},
			[]event{silence, refusedWith(kv.ErrDiskFull), nil},
			"bounded wait next repeat next finish", wire.ErrInDoubt},
		"full disks end a prompt call": {put, Limits{Unavailable: time.Second},
			[]event{refusedWith(kv.ErrDiskFull), down, nil}, "bounded next bounded next finish", kv.ErrDiskFull},
	} {
		trace, err := replay(c.op, c.limits, c.events...)
		if trace != c.want || !errors.Is(err, c.err) || errors.Is(err, wire.ErrInDoubt) != (c.err == wire.ErrInDoubt) {
			t.Errorf("%s: %s: %v", name, trace, err)
		}
	}
}

// The call ended as soon as no repeat fitted before its deadline. The caller's next write then had a
// lower timestamp than the attempt that a paused node executed afterwards.
func TestCallOutlastsItsAbandonedAttempt(t *testing.T) {
	op, now := wire.Op{Kind: wire.KindWrite}, time.Duration(0)
	c := New(Limits{Deadline: time.Second}, 1)
	to := Target{TakesAttempts: true, Peer: new(Peer)}
	for next := (Action{}); next.Step != Finish; now = next.At {
		c.Prepare(&op, to, now)
		next = c.Failed(&op, wire.ErrInDoubt, now+50*time.Millisecond)
	}
	if now != time.Second {
		t.Errorf("the call ends after %v, and its last attempt is valid until %v", now, c.RepeatAt())
	}
}

// A node of version 1.2 would reject the time as malformed.
func TestRepeatCarriesTheTimeOfTheFirstAttempt(t *testing.T) {
	for hasNewFeatures, want := range map[bool][]uint64{true: {0, 5006 << 16, 5006 << 16}, false: {0, 0, 0}} {
		op, now := wire.Op{Kind: wire.KindWrite, Key: []byte("k")}, 7*time.Millisecond
		c := New(Limits{Deadline: time.Minute}, 1)
		to := Target{TakesAttempts: true, HasNewFeatures: hasNewFeatures, Peer: new(Peer)}
		to.Peer.Clock.Assume(5000, 0)
		for i, first := range want {
			sent := c.Prepare(&op, to, now)
			got, err := wire.DecodeOp(sent.Encode())
			if err != nil || got.FirstSent != first || got.Floor != sent.Floor {
				t.Errorf("attempt %d is %+v, %v; want the time %d", i, got, err, first)
			}
			now = c.Failed(&op, wire.ErrInDoubt, now).At
		}
	}
}
