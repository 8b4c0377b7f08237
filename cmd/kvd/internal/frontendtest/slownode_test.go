package frontendtest

import (
	"bytes"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

var partialFaults = []nodeFault{
	{name: "slow reads", strike: slowReads, isPartial: true},
	{name: "slow syncs", strike: degrade(slowness{syncs: 100 * time.Millisecond}), isPartial: true},
	{name: "slow CPU", strike: degrade(slowness{pause: 90 * time.Millisecond}), isPartial: true},
	{name: "packet loss", strike: degrade(slowness{loss: 0.1}), isPartial: true},
	{name: "hung disk", strike: hangDisk, grace: time.Second, resumesAfter: time.Second, isPartial: true},
	{name: "cut off from its peers", strike: func(m *matrix) { m.cutFromPeers(victim) }, grace: time.Second,
		isPartial: true},
}

// These columns of the failover matrix have all single and bulk calls of the Go client, which must
// leave the victim by itself, and a sample of the other operations.
func TestCommandsSurviveANodeThatHalfWorks(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the failover matrix runs the same code")
	t.Parallel()
	var timed []timedOperation
	inMatrix(t, false, func(m *matrix) {
		timed = m.measure(slices.DeleteFunc(operations(), func(o operation) bool {
			isDirect := o.protocol == viaGo && !o.isPinned && o.paddingBytes == 0
			return o.bucket == feedBucket || !isDirect && m.rng.IntN(8) != 0
		}))
	})
	for _, f := range partialFaults {
		t.Run(f.name, func(t *testing.T) {
			t.Parallel()
			inMatrix(t, false, func(m *matrix) { m.run(f, timed) })
		})
	}
}

// slowness describes a node that half works. The zero value is a healthy node.
type slowness struct {
	reads, syncs time.Duration   // added to each such operation of its disk
	hangsUntil   <-chan struct{} // if not nil, writes and syncs of its disk wait for it
	pause        time.Duration   // in each period of its CPU quota, during which its messages wait
	loss         float64         // share of its packets, in both directions, that must be retransmitted
}

const quotaPeriod, retransmitTime = 100 * time.Millisecond, 30 * time.Millisecond

func degrade(to slowness) func(m *matrix) {
	return func(m *matrix) {
		p := m.process(victim)
		p.slowness.Store(&to)
		m.t.Cleanup(func() {
			if p.delays.Load() == 0 {
				m.t.Error("the fault has delayed nothing")
			}
		})
	}
}

func hangDisk(m *matrix) { degrade(slowness{hangsUntil: m.recovered})(m) }

// flushVictim takes a checkpoint, which flushes the victim's memtable, so that its reads need the disk.
func (m *matrix) flushVictim() {
	if err := m.process(victim).node.Node().Checkpoint("/checkpoint"); err != nil {
		m.t.Error(err)
	}
}

func slowReads(m *matrix) {
	m.flushVictim()
	degrade(slowness{reads: 50 * time.Millisecond})(m)
}

// awaitDisk runs before each operation of the node's disk.
func (p *process) awaitDisk(op vfs.Op) error {
	switch s := p.slowness.Load(); {
	case s == nil:
		return nil
	case s.hangsUntil != nil && (op.Kind == vfs.OpSync || op.Kind == vfs.OpWriteAt):
		<-s.hangsUntil
	case s.syncs > 0 && op.Kind == vfs.OpSync:
		time.Sleep(s.syncs)
	case s.reads > 0 && op.Kind == vfs.OpReadAt && isReadOfRequest():
		time.Sleep(s.reads)
	default:
		return nil
	}
	p.delays.Add(1)
	return nil
}

// isReadOfRequest tells those reads from the ones of writes and background work, which hold locks. The
// clock of a bubble stands still while a goroutine waits for a lock, so these cannot be delayed.
func isReadOfRequest() bool {
	return bytes.Contains(debug.Stack(), []byte("(*storageWorkers).readLoop"))
}

// packetDelay returns how much longer than usual a packet from or to the node takes.
func (p *process) packetDelay(random *rand.Rand) time.Duration {
	s := p.slowness.Load()
	if s == nil {
		return 0
	}
	delay := max(time.Until(time.Now().Truncate(quotaPeriod).Add(s.pause)), 0)
	for random.Float64() < s.loss {
		delay += retransmitTime
	}
	if delay > 0 {
		p.delays.Add(1)
	}
	return delay
}
