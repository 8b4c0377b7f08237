package verdict

import (
	"math/rand/v2"
	"testing"
	"time"

	"kvd/replication/ring"
)

const ms = time.Millisecond

// observer sends requests to the nodes a, b and c in turn.
type observer struct {
	Detector
	now   time.Duration
	nodes []Node
	rng   *rand.Rand
}

// delay returns what a request to a node takes beyond the usual 1 to 3 ms.
type delay func(o *observer, node string, part ring.Partition) time.Duration

func newObserver() *observer {
	o := &observer{rng: rand.New(rand.NewPCG(1, 2))}
	for _, name := range []string{"a", "b", "c"} {
		o.nodes = append(o.nodes, Node{Name: name, Samples: new(Samples)})
	}
	return o
}

// run returns how often a node has become the slow one.
func (o *observer) run(length time.Duration, extra delay) (verdicts int) {
	for end := o.now + length; o.now < end; o.now += 10 * ms {
		before := o.Slow(o.now).Node
		for _, n := range o.nodes {
			part := ring.Partition(o.rng.IntN(8))
			n.Samples.Add(Write, part, ms+time.Duration(o.rng.Int64N(int64(2*ms)))+extra(o, n.Name, part))
		}
		if o.ClaimUpdate(o.now) {
			o.Update(o.now, o.nodes)
		}
		if is := o.Slow(o.now).Node; is != before && is != "" {
			verdicts++
		}
	}
	return verdicts
}

func delayIf(isLate func(o *observer, node string, part ring.Partition) bool) delay {
	return func(o *observer, node string, part ring.Partition) time.Duration {
		if isLate(o, node, part) {
			return 80 * ms
		}
		return 0
	}
}

var (
	slowA   = delayIf(func(_ *observer, node string, _ ring.Partition) bool { return node == "a" })
	healthy = delayIf(func(*observer, string, ring.Partition) bool { return false })
)

func TestRecoveryTakesLongerAfterEachRelapse(t *testing.T) {
	o := newObserver()
	for _, recovery := range []time.Duration{RecoveryTime, 2 * RecoveryTime, 4 * RecoveryTime} {
		o.run(1300*ms, slowA)
		o.run(recovery-time.Second, healthy)
		if e := o.Slow(o.now); e.Of("a", false) != Slow || e.Of("b", false) != Healthy || e.Latency < 20*e.Others {
			t.Fatalf("just before %v: %+v", recovery, e)
		}
		if o.run(2*time.Second, healthy); o.Slow(o.now).Node != "" {
			t.Fatalf("the verdict has outlasted %v", recovery)
		}
	}
}

func TestPacketLossCausesAVerdict(t *testing.T) {
	if newObserver().run(4*time.Second, delayIf(func(o *observer, node string, _ ring.Partition) bool {
		return node == "a" && o.rng.IntN(10) == 0
	})) != 1 {
		t.Error("no node is slow")
	}
}

func TestHarmlessDelaysCauseNoVerdict(t *testing.T) {
	for name, isLate := range map[string]func(o *observer, node string, part ring.Partition) bool{
		"two slow nodes": func(_ *observer, node string, _ ring.Partition) bool { return node != "a" },
		"two busy keys":  func(_ *observer, node string, part ring.Partition) bool { return node == "a" && part < 2 },
		"cold reads":     func(o *observer, _ string, _ ring.Partition) bool { return o.rng.IntN(12) == 0 },
		"occasional stalls": func(o *observer, node string, _ ring.Partition) bool {
			return node == "a" && o.now%(10_000*ms) < 200*ms
		},
		"rare cold reads": func(o *observer, _ string, _ ring.Partition) bool {
			return o.rng.IntN(30) == 0
		},
		"distance": func(o *observer, node string, _ ring.Partition) bool {
			o.nodes[0].RoundTrip = 80 * ms
			return node == "a"
		},
		"the observer's own network": func(o *observer, node string, _ ring.Partition) bool {
			o.nodes[1].IsSelf, o.nodes[2].IsSilent = true, true
			return node == "a"
		},
	} {
		if n := newObserver().run(time.Hour, delayIf(isLate)); n > 0 {
			t.Errorf("%s: %d verdicts", name, n)
		}
	}
}

// The load that makes a node slow moves to the next one with each verdict.
func TestVerdictDoesNotChaseTheLoad(t *testing.T) {
	n := newObserver().run(30*time.Minute, delayIf(func(o *observer, node string, _ ring.Partition) bool {
		return node != "c" && (node == "b") == (o.Slow(o.now).Node == "a")
	}))
	if n > 1+maxRelapses+int(30*time.Minute/(RecoveryTime<<maxRelapses)) {
		t.Errorf("%d verdicts in half an hour", n)
	}
}

func TestVerdictEndsWhenAvoidingTheNodeWouldHarm(t *testing.T) {
	for name, isLate := range map[string]func(o *observer, node string, _ ring.Partition) bool{
		"another node is slow": func(_ *observer, node string, _ ring.Partition) bool { return node == "b" },
		"another node is silent": func(o *observer, node string, _ ring.Partition) bool {
			o.nodes[1].IsSilent = true
			return node == "a"
		},
	} {
		o := newObserver()
		o.run(2*time.Second, slowA)
		if o.run(2*time.Second, delayIf(isLate)); o.Slow(o.now).Node != "" {
			t.Errorf("%s: %+v", name, o.Slow(o.now))
		}
	}
}

// The samples of its peers were the ages of pending requests, and its own were complete.
func TestOverloadedNodeDoesNotFindItselfSlow(t *testing.T) {
	o := newObserver()
	o.nodes[0].IsSelf = true
	if o.run(time.Minute, func(_ *observer, node string, _ ring.Partition) time.Duration {
		return map[bool]time.Duration{true: 3 * time.Second, false: 200 * ms}[node == "a"]
	}) > 0 {
		t.Errorf("%+v", o.latest)
	}
}
