package sim

import (
	"fmt"
	"time"

	"kvd/replication/internal/sim/fixture"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file has what an application does beside its own reads and writes (application.go), and
// concurrently with them: it adds to a key that all applications share, and changes expiry times.

// cartKey is the key that all applications write, if their bucket keeps siblings.
const cartKey = "{cart}"

// cartWriter adds numbered items to the cart. Its value stands for all its items up to a number. It
// passes only the contexts of its own writes, so each write must replace its previous value and no
// other. Between writes it reads the cart, and checks the values of all writers.
type cartWriter struct {
	*application
	context      []byte       // of its last acknowledged write
	acknowledged int          // the number of that write
	isUnknown    map[int]bool // a call had an unknown outcome, and may leave a sibling

	// seen is the highest number that any read has returned. A write is visible before it is
	// durable, so that number holds only while Cluster.crashCount is seenAt.
	seen   int
	seenAt uint64
}

func startCartWriter(a *application) *cartWriter {
	w := &cartWriter{application: a, isUnknown: map[int]bool{},
		context: version.EncodeContext(nil, 0, ClusterID, []byte(cartKey))}
	w.proceed()
	return w
}

func (w *cartWriter) proceed() { w.after(150*time.Millisecond, w.next) }

func (w *cartWriter) next() {
	if w.rng.IntN(2) == 0 {
		w.readCart()
		return
	}

	number := w.acknowledged + 1
	op := w.quorumOp(wire.KindWrite, cartKey)
	op.Value = fmt.Appendf(nil, "%s cart %d", w.name, number)
	op.HasContext = true
	op.Context = w.context
	w.call(op, func(token uint64, body []byte, err error) {
		if isUnknownOutcome(err) {
			w.isUnknown[number] = true
		}
		if err == nil {
			response, _ := wire.DecodeOpResponse(body, false)
			w.context = response.Context
			w.acknowledged = number
			w.noteAcknowledged(token, w.isUnknown[number])
			w.sim.Counters["chained writes"]++
		}
		w.proceed()
	})
}

// readCart checks the cart against what was acknowledged or seen before the read began.
func (w *cartWriter) readCart() {
	s := w.sim
	crashes := s.crashCount()
	var before []cartWriter
	for _, a := range s.apps {
		before = append(before, *a.cart)
	}

	w.read(cartKey, func(values []string, isRead bool) {
		for i := 0; isRead && i < len(before); i++ {
			latest := before[i].checkCart(values)
			if now := s.apps[i].cart; crashes > now.seenAt || latest > now.seen {
				now.seen = latest
				now.seenAt = crashes
			}
		}
		w.proceed()
	})
}

// checkCart checks the values of this writer, and returns the highest number among them.
func (w *cartWriter) checkCart(values []string) (latest int) {
	s := w.sim
	for _, v := range values {
		var number int
		if _, err := fmt.Sscanf(v, w.name+" cart %d", &number); err != nil {
			continue // another writer's
		}
		latest = max(latest, number)
		if number < w.acknowledged && !w.isUnknown[number] {
			s.Failf("S17: the cart %q keeps a value that %s has replaced", values, w.name)
		}
	}

	if latest < w.acknowledged {
		s.Failf("S17: the cart %q lacks the item %d of %s", values, w.acknowledged, w.name)
	}
	// A sloppy listing repairs nothing, so what it has returned may go back.
	if latest < w.seen && w.seenAt == s.crashCount() && !s.Setup.Sloppy {
		s.Failf("S17: the cart %q has gone back from the item %d of %s", values, w.seen, w.name)
	}
	return latest
}

// crashCount grows whenever a node stops.
func (s *Cluster) crashCount() (n uint64) {
	for _, node := range s.Nodes {
		n += uint64(node.Process)
	}
	return n
}

// touch changes the expiry of one of the application's keys, as the Go client does, to a time that
// no simulation reaches. The History of the key shows if that undoes a write or a delete.
func (a *application) touch() {
	key := a.keys[a.rng.IntN(len(a.keys))]
	send := func(op *wire.Op) {
		op.Expires = uint64(fixture.WallMillis + (24*time.Hour + a.sim.Net.Now()).Milliseconds())
		a.call(op, func(_ uint64, _ []byte, err error) {
			if err == nil {
				a.sim.Counters["changes of expiry"]++
			}
			a.after(300*time.Millisecond, a.touch)
		})
	}

	if a.sim.Setup.CAS {
		op := a.quorumOp(wire.KindChange, key)
		op.Make = wire.Change{Do: wire.DoExpire, If: wire.IfPresent}
		send(op)
		return
	}

	a.call(a.quorumOp(wire.KindRead, key), func(_ uint64, body []byte, _ error) {
		response, err := wire.DecodeOpResponse(body, true)
		if err != nil || len(response.Values) == 0 {
			a.after(300*time.Millisecond, a.touch)
			return
		}
		op := a.quorumOp(wire.KindWrite, key)
		op.OnlyExpiry = true
		op.HasContext = true
		op.Context = response.Context
		send(op)
	})
}
