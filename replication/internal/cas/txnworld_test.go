package cas

import (
	"errors"
	"strconv"

	"kvd/replication/wire"
)

// This file adds transactions, expiry and full disks to a world. The history of all keys together
// must be strictly serializable. A request that has failed without an unknown outcome is left out
// of the history, so the check also fails if such a request has had an effect.

// none marks a key that a transaction does not check or write. The value 0 means absent.
const none = -1

// txnOp is a transaction. It reads the keys in reads.
type txnOp struct {
	checks, writes [keys]int
	reads          set
	saw            [keys]int
}

// expiryOf returns the expiry time of a value. Large values expire, by the clocks that are ahead.
func expiryOf(value int) uint64 {
	if value >= expiring {
		return 1
	}
	return 0
}

const expiring = 1 << 20

func (w *world) clock(i int8) int64 { return int64(w.ahead >> i & 1) }

func text(value int) []byte { return strconv.AppendInt(nil, int64(value), 10) }

// drawTxn turns most operations into transactions, and spreads the others over the keys.
func (w *world) drawTxn(o *op) {
	if w.rng.IntN(8) == 0 && o.kind != oAdd {
		o.y += expiring
	}
	o.key = int8(w.rng.IntN(keys))
	if o.kind == oCas {
		o.x = w.last[o.key]
	}
	if !w.calm && w.rng.IntN(3) == 0 {
		return
	}
	t := &txnOp{checks: [keys]int{none, none}, writes: [keys]int{none, none}, reads: 0b11}
	if o.kind != oRead {
		t.reads = set(w.rng.IntN(4) | w.rng.IntN(4))
		written := 1 + w.rng.IntN(3)
		for k := range keys {
			if w.rng.IntN(3) == 0 {
				t.checks[k] = w.last[k]
			}
			if written>>k&1 != 0 {
				t.writes[k] = o.y * min(w.rng.IntN(5), 1)
			}
		}
		if written == 0b01 || written == 0b10 { // so that o.key is a key of the transaction
			o.key = int8(written - 1)
		}
	}
	o.kind, o.txn = oTxn, t
}

func (o *op) txnRequest() *Request {
	t := &Txn{Txn: new(wire.Txn)}
	for k, name := range keyNames {
		if o.txn.reads>>k&1 != 0 {
			t.Reads = append(t.Reads, name)
		}
		switch want := o.txn.checks[k]; {
		case want == 0:
			t.Checks = append(t.Checks, wire.Check{Key: name, If: wire.IfAbsent})
		case want != none:
			t.Checks = append(t.Checks, wire.Check{Key: name, If: wire.IfValue, Have: text(want)})
		}
		switch value := o.txn.writes[k]; {
		case value == 0:
			t.Writes = append(t.Writes, wire.TxnWrite{Key: name, Delete: true})
		case value != none:
			t.Writes = append(t.Writes, wire.TxnWrite{Key: name, Value: text(value)})
		default:
			continue
		}
		t.Expiries = append(t.Expiries, expiryOf(o.txn.writes[k]))
	}
	return &Request{IsRead: len(t.Writes) == 0, Txn: t, Of: o}
}

func (w *world) finishTxn(o *op) {
	o.over = true
	result := o.r.Txn.Result
	if failed, ok := errors.AsType[*wire.CheckError](o.r.Err); ok {
		result = failed.TxnResult
	} else if o.r.Err != nil {
		return
	}
	o.done, o.end, o.ok = true, w.now, o.r.Err == nil
	for k := range keys {
		if o.txn.reads>>k&1 != 0 {
			o.txn.saw[k], _ = strconv.Atoi(string(result.Reads[0].Value))
			w.last[k], result.Reads = o.txn.saw[k], result.Reads[1:]
		}
		if o.ok && o.txn.writes[k] != none {
			w.last[k] = o.txn.writes[k]
		}
	}
}

// txnFault sometimes causes an event that concerns only transactions, and reports whether it has.
func (w *world) txnFault() bool {
	i := int8(w.rng.IntN(nodes))
	n := &w.ns[i]
	switch w.rng.IntN(12) {
	case 0:
		w.full = set(w.rng.IntN(1 << nodes))
	case 1:
		w.full = 0
	case 2:
		w.ahead = set(w.rng.IntN(1 << nodes))
	case 3:
		n.lead.Resend()
	case 4:
		if !n.up || !n.live.Whole || !n.live.recs[keys].Exists() {
			return false
		}
		if n.lead.CompleteCommit(w.clock(i)); n.lead.Round == 0 {
			n.lead.Begin(n.live.Promised)
		}
	default:
		return false
	}
	w.flush(i)
	return true
}

// checkSerializable searches for an order of all operations that agrees with their responses and
// with real time. It returns the kind of violation, or "".
func (w *world) checkSerializable() string {
	var history []*op
	var must uint32
	for _, o := range w.ops {
		if o.done {
			must |= 1 << len(history)
			w.stats.done++
		}
		if o.done || o.r.IsProposed {
			history = append(history, o)
			w.stats.ops++
		}
	}
	type point struct {
		mask  uint32
		state [keys]int
	}
	tried := map[point]bool{}
	var try func(p point) bool
	try = func(p point) bool {
		if p.mask&must == must || tried[p] {
			return !tried[p]
		}
		tried[p] = true
		first := 1 << 30
		for i, o := range history {
			if p.mask>>i&1 == 0 && o.done {
				first = min(first, o.end)
			}
		}
		for i, o := range history {
			if p.mask>>i&1 != 0 || o.begin > first {
				continue
			}
			if state, fits := o.afterAll(p.state); fits && try(point{p.mask | 1<<i, state}) {
				return true
			}
		}
		for k := range keys { // a value may expire at any time, but never returns
			expired := p
			if expired.state[k] = 0; p.state[k] >= expiring && try(expired) {
				return true
			}
		}
		return false
	}
	if !try(point{}) {
		return "order"
	}
	return ""
}

// afterAll is like after, for the state of all keys.
func (o *op) afterAll(state [keys]int) (next [keys]int, fits bool) {
	t := o.txn
	if t == nil {
		state[o.key], fits = o.after(state[o.key])
		return state, fits
	}
	next, isMet := state, true
	for k := range keys {
		if o.done && t.reads>>k&1 != 0 && t.saw[k] != state[k] {
			return state, false
		}
		isMet = isMet && (t.checks[k] == none || t.checks[k] == state[k])
		if t.writes[k] != none {
			next[k] = t.writes[k]
		}
	}
	if !isMet {
		next = state
	}
	return next, !o.done || o.ok == isMet
}
