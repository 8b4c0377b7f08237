package simnet

import (
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/cespare/xxhash/v2"
)

// Faults configures the faults that a Net injects into message delivery.
type Faults struct {
	Delay  time.Duration // minimum delay of every message
	Jitter time.Duration // maximum additional random delay, which reorders messages
	Loss   float64       // probability that a message is lost
	Double float64       // probability that a message that is not lost is duplicated
}

// Net is a simulated network with a virtual clock. It is not safe for concurrent use.
type Net struct {
	Rand   *rand.Rand // must be the only source of randomness in the simulation
	Faults Faults

	seed  uint64
	now   time.Duration
	queue events
	seq   uint64 // last event number; orders events that have the same time
	cut   map[[2]string]bool
	trace *xxhash.Digest

	Delivered, Lost uint64
}

// New returns a network whose random decisions are determined by seed.
func New(seed uint64) *Net {
	return &Net{
		Rand:  rand.New(rand.NewPCG(seed, 0x6b7664)),
		seed:  seed,
		cut:   make(map[[2]string]bool),
		trace: xxhash.New(),
	}
}

// Now returns the virtual time that has elapsed since New.
func (n *Net) Now() time.Duration { return n.now }

// After schedules fn to run after d of virtual time. Events with the same time run in the order in
// which they were scheduled.
func (n *Net) After(d time.Duration, fn func()) {
	n.seq++
	n.queue.push(event{n.now + max(d, 0), n.seq, fn})
}

// Run executes all events up to and including the virtual time until, and advances the clock to
// that time. If an event panics with an error, such as a failed assertion, Run adds the seed and
// the time to it.
func (n *Net) Run(until time.Duration) {
	defer func() {
		if fault := recover(); fault != nil {
			if err, ok := fault.(error); ok {
				fault = fmt.Errorf("seed %d at %v: %w", n.seed, n.now, err)
			}
			panic(fault)
		}
	}()

	for len(n.queue) > 0 && n.queue[0].at <= until {
		e := n.queue.pop()
		n.now = e.at
		e.fn()
	}
	n.now = max(n.now, until)
}

// Cut drops the messages from one node to another. The opposite direction is not affected.
func (n *Net) Cut(from, to string) { n.cut[[2]string{from, to}] = true }

// Heal restores all links that were cut.
func (n *Net) Heal() { clear(n.cut) }

// IsCut reports whether the link from one node to another is cut in that direction.
func (n *Net) IsCut(from, to string) bool { return n.cut[[2]string{from, to}] }

// Send schedules a call of deliver with msg, subject to Faults. The message is lost if the link is
// cut when the message arrives, regardless of the state of the link when it was sent.
func (n *Net) Send(from, to string, msg []byte, deliver func([]byte)) {
	times := 1
	if n.Rand.Float64() < n.Faults.Loss {
		times = 0
	}
	if times > 0 && n.Rand.Float64() < n.Faults.Double {
		times = 2
	}
	if times == 0 {
		n.Lost++
	}

	for range times {
		d := n.Faults.Delay
		if n.Faults.Jitter > 0 {
			d += time.Duration(n.Rand.Int64N(int64(n.Faults.Jitter)))
		}

		n.After(d, func() {
			if n.IsCut(from, to) {
				n.Lost++
				return
			}
			n.Delivered++
			n.Trace(from, to)
			n.trace.Write(msg)
			deliver(msg)
		})
	}
}

// Trace adds the current time and a description of an event to the trace hash.
func (n *Net) Trace(what ...string) {
	var b [8]byte
	binary.LittleEndian.PutUint64(b[:], uint64(n.now))
	n.trace.Write(b[:])
	for _, s := range what {
		n.trace.WriteString(s)
		n.trace.WriteString("\x00")
	}
}

// Hash returns the hash of all deliveries and all calls of Trace so far.
func (n *Net) Hash() uint64 { return n.trace.Sum64() }

type event struct {
	at  time.Duration
	seq uint64
	fn  func()
}

func (e *event) before(o *event) bool { return e.at < o.at || (e.at == o.at && e.seq < o.seq) }

// events is a min-heap, ordered by time and then by seq. Package container/heap would allocate for
// every event.
type events []event

func (q *events) push(e event) {
	h := append(*q, e)
	i := len(h) - 1
	for ; i > 0 && e.before(&h[(i-1)/2]); i = (i - 1) / 2 {
		h[i] = h[(i-1)/2]
	}
	h[i] = e
	*q = h
}

func (q *events) pop() event {
	h := *q
	n := len(h) - 1
	first, last := h[0], h[n]
	i := 0
	for child := 1; child < n; i, child = child, 2*child+1 {
		if child+1 < n && h[child+1].before(&h[child]) {
			child++
		}
		if !h[child].before(&last) {
			break
		}
		h[i] = h[child]
	}

	h[i] = last
	h[n] = event{}
	*q = h[:n]
	return first
}
