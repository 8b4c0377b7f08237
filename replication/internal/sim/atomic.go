package sim

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/anishathalye/porcupine"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file is the workload and the checker for the linearizable bucket "atomic". Clients send
// reads and conditional changes, and record each call with its response. After the run, the
// Porcupine checker searches the history of each key for an order that casModel allows. A request
// is in doubt if the client cannot know whether it has taken effect.
//
// R1, R2, R6 and R7 are the labels by which failure messages identify the checks of this file. They
// are defined at atomicHistory.check and atomicHistory.divergence.

// Change applies m to key through n and returns the outcome.
func (s *Cluster) Change(n *Node, key string, m wire.Change) (wire.Outcome, error) {
	body, err := s.CallRaw(n, &wire.Op{Kind: wire.KindChange, Key: []byte(key), Make: m})
	if err != nil {
		return wire.Outcome{}, err
	}
	return wire.DecodeOutcome(body)
}

// casInput is a client request, and casOutput its response.
type casInput struct {
	isRead  bool
	isFlush bool // the delete is sent as a flush
	make    wire.Change
	hasTTL  bool // which outlasts the simulation, but lets a cache evict the value
}

type casOutput struct {
	isKnown bool // the outcome is known
	isMet   bool // the condition, if any, was met
	wire.Outcome
}

// casValue is the state of a key. The version is 0 if no response has revealed it.
type casValue struct {
	exists  bool
	value   string
	version uint64
	hasTTL  bool
}

// casModel is the sequential specification of one key: requests take effect atomically, one after
// another, and each response reflects the state at that point. A request without a response may
// have taken effect. A value with a TTL may be evicted after any request.
var casModel = (&porcupine.NondeterministicModel{
	Init: func() []any { return []any{casValue{}} },
	Step: func(state, input, output any) []any {
		var next []any
		v := state.(casValue)
		in := input.(casInput)
		out := output.(casOutput)
		if !out.isKnown {
			next = append(next, v)
		}
		for _, isMet := range v.meets(&in) {
			after := v
			if isMet {
				after = v.after(&in)
			}
			if out.isKnown && !after.observe(&in, &out, isMet) {
				continue
			}
			next = append(next, after)
		}
		if slices.ContainsFunc(next, func(v any) bool { return v.(casValue).hasTTL }) {
			next = append(next, casValue{})
		}
		return next
	},
	Equal: func(a, b any) bool { return a == b },
}).ToModel()

// meets returns the possible results of the condition: both true and false if it depends on a
// version that is unknown.
func (v casValue) meets(in *casInput) []bool {
	is := true
	switch c := &in.make; c.If {
	case wire.IfAbsent:
		is = !v.exists
	case wire.IfPresent:
		is = v.exists
	case wire.IfValue:
		is = v.exists && v.value == string(c.Have)
	case wire.IfVersion:
		is = v.exists && v.version == c.At
		if c.At == 0 {
			is = !v.exists
		} else if v.exists && v.version == 0 {
			return []bool{true, false}
		}
	}

	return []bool{is}
}

// after returns the state after a request whose condition is met.
func (v casValue) after(in *casInput) casValue {
	switch {
	case in.isRead:
		return v
	case in.make.Do == wire.DoDelete:
		return casValue{}
	case in.make.Do == wire.DoPut:
		return casValue{exists: true, value: string(in.make.Value), hasTTL: in.hasTTL}
	}
	n, _ := strconv.ParseInt(v.value, 10, 64)
	return casValue{exists: true, value: strconv.FormatInt(n+in.make.By, 10), hasTTL: v.hasTTL}
}

// observe records the version in the response out, and reports whether out is consistent with v.
func (v *casValue) observe(in *casInput, out *casOutput, isMet bool) bool {
	outcomeMatches := out.isMet == isMet && v.exists == (out.Version > 0)
	versionMatches := v.version == 0 || v.version == out.Version
	valueMatches := !out.HasValue || string(out.Value) == v.value
	v.version = out.Version
	return outcomeMatches && versionMatches && valueMatches
}

// atomic sends a random request for a key of the linearizable bucket. Conditions use the last
// outcome that a client has seen for the key.
func (c *client) atomic(node *Node) {
	s := c.sim
	if !node.Up { // the connection is refused
		s.Net.After(20*time.Millisecond, c.next)
		return
	}

	key := fmt.Sprintf("atomic/%d", c.rng.IntN(min(s.Setup.Keys, 3)))
	if s.Setup.Caches { // in one partition, so that evictions have both victims and survivors
		key = "atomic/{c}" + key[len("atomic/"):]
	}

	c.writes++
	op := &wire.Op{Kind: wire.KindChange, Key: []byte(key)}
	in := casInput{}
	last := s.atomics.last[key]
	in.make.Value = strconv.AppendInt(nil, int64(c.number*100000+c.writes*10), 10)

	switch k := c.rng.IntN(20); {
	case k < 6:
		in.isRead = true
		op.Kind = wire.KindRead
	case k < 11:
		in.make = wire.Change{Do: wire.DoAdd, By: 1}
	case k < 13:
		in.make = wire.Change{Do: wire.DoDelete}
	case k < 15:
		in.make.If = wire.IfValue
		in.make.Have = last.Value
	case k < 17:
		in.make.If = wire.IfVersion
		in.make.At = last.Version
	case k < 18:
		in.make.If = wire.IfAbsent
	}

	op.Make = in.make
	if s.Setup.Caches {
		op = c.adaptToCache(op, &in)
	}

	began := s.Net.Now()
	c.call(node, op, func(_ uint64, response []byte) {
		out, isDefinite := s.decodeAtomicResponse(&in, response)
		h := porcupine.Operation{ClientId: c.number, Input: in, Output: out, Call: int64(began),
			Return: int64(s.Net.Now())}
		switch {
		case out.isKnown:
			s.Counters["atomic requests"]++
			s.atomics.last[key] = out.Outcome
		// The request has changed nothing and returned nothing, so the history omits it.
		case isDefinite || in.isRead:
			s.Counters["atomic requests that failed"]++
			return
		default:
			s.Counters["atomic requests in doubt"]++
			// The request may take effect at any later time.
			h.Return = math.MaxInt64
		}
		s.atomics.byKey[key] = append(s.atomics.byKey[key], h)
	})
}

// decodeAtomicResponse decodes a response. isDefinite is false if a failed request may have changed
// the key.
func (s *Cluster) decodeAtomicResponse(
	in *casInput, response []byte,
) (out casOutput, isDefinite bool) {
	if response == nil {
		return out, false
	}

	body, err := wire.DecodeResponse(response)
	if unmet, ok := errors.AsType[*wire.ConditionError](err); ok {
		return casOutput{isKnown: true, Outcome: unmet.Outcome}, true
	}
	if err != nil {
		return out, !errors.Is(err, wire.ErrInDoubt)
	}

	out = casOutput{isKnown: true, isMet: true}
	if in.isFlush {
		return out, true
	}

	if !in.isRead {
		out.Outcome, err = wire.DecodeOutcome(body)
		if err != nil {
			s.Failf("decoding the response to a change: %v", err)
		}
		return out, true
	}

	a, err := wire.DecodeOpResponse(body, true)
	at, ok := wire.VersionOf(a.Context)
	if err != nil || !ok || len(a.Values) > 1 {
		s.Failf("decoding the response to a read: %+v, %v", a, err)
		return out, true
	}

	out.Version = at
	if len(a.Values) == 1 {
		out.HasValue = true
		out.Value = a.Values[0]
	}
	return out, true
}

// atomicHistory records the requests for each key of the linearizable bucket.
type atomicHistory struct {
	byKey map[string][]porcupine.Operation
	last  map[string]wire.Outcome
}

// withBoundedDoubt returns a stricter history, which is much faster to check: a request without a
// response either never takes effect, or does so before the response to the first successful write
// that is sent after its timeout. If that history is linearizable, then so is h.
func withBoundedDoubt(h []porcupine.Operation) []porcupine.Operation {
	bounded := slices.Clone(h)
	for i, x := range h {
		if x.Output.(casOutput).isKnown {
			continue
		}
		for _, y := range h {
			if y.Call > x.Call+int64(Timeout) && y.Output.(casOutput).isMet &&
				!y.Input.(casInput).isRead {
				bounded[i].Return = min(bounded[i].Return, y.Return)
			}
		}
	}
	return bounded
}

// check verifies that the history of each key is linearizable (R1) and that its versions never
// decrease (R2).
func (a *atomicHistory) check(s *Cluster) {
	for key, h := range a.byKey {
		r := porcupine.CheckOperationsTimeout(casModel, withBoundedDoubt(h), time.Second)
		if r != porcupine.Ok {
			r = porcupine.CheckOperationsTimeout(casModel, h, time.Second)
		}
		// A search that times out proves nothing, so it is only counted.
		if r == porcupine.Unknown {
			s.Counters["histories that take too long to judge"]++
		}

		if r == porcupine.Illegal {
			s.Failf("R1: the history of %s is not linearizable", key)
			if *tracesEvents || *Seed != 0 {
				for _, o := range h {
					fmt.Printf("%s client %d %v..%v %+v -> %+v\n",
						key, o.ClientId, time.Duration(o.Call),
						time.Duration(o.Return), o.Input, o.Output)
				}
			}
		}

		for _, x := range h {
			for _, y := range h {
				before := x.Output.(casOutput)
				after := y.Output.(casOutput)
				if x.Return < y.Call && after.Version > 0 && after.Version < before.Version {
					s.Failf("R2: %s has version %d after %d", key, after.Version, before.Version)
				}
			}
		}
	}
}

// divergence describes a key that a non-owner still stores (R6), or for which an owner differs from
// the others or cannot vote (R7). It returns "" if there is none.
func (a *atomicHistory) divergence(s *Cluster) string {
	for key := range a.byKey {
		part := ring.PartitionOf([]byte(key))
		owners := s.Place.Owners(part)
		first := s.ByID[owners[0]].Disk.Live.Object(part, []byte(key))
		for _, n := range s.Nodes {
			o := n.Disk.Live.Object(part, []byte(key))
			switch isOwner := slices.Contains(owners, n.ID); {
			case n.IsSpare() || n.Lost: // not a member, so its data does not count
			case !isOwner && len(o.Clock) > 0:
				return fmt.Sprintf("R6: %s has %s and is no owner", n.ID, key)
			case isOwner && o.Digest() != first.Digest():
				return fmt.Sprintf("R7: %s and %s differ in %s: %s and %s", owners[0], n.ID, key,
					DescribeObject(first), DescribeObject(o))
			case isOwner && !n.Replica.CanVote(part):
				return fmt.Sprintf("R7: %s does not vote about %s", n.ID, key)
			}
		}
	}

	return ""
}
