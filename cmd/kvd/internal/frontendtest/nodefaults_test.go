package frontendtest

import (
	"syscall"
	"time"

	"kvd/cmd/kvprove/testcluster"
	"kvd/lsm/vfs"
)

// nodeFault is one column of the failover matrix.
type nodeFault struct {
	name   string
	strike func(m *matrix)
	lasts  time.Duration // 0 means until all operations have ended
	oneIn  int           // if it is not 0, the fault gets only a sample of the operations, in the long form
	// isPartial is set if the victim still responds to the Go client.
	isPartial bool
	// grace is added to longestFailover if a write can leave the victim only after it has timed out there.
	grace time.Duration
	// resumesAfter is how long the victim's own front ends may still refuse writes after the fault.
	resumesAfter time.Duration
}

var nodeFaults = []nodeFault{
	{name: "killed", strike: crashVictim},
	{name: "paused", strike: (*matrix).pause},
	{name: "cut off", strike: func(m *matrix) { m.cutOff(victim) }},
	{name: "clock 6 h ahead", strike: wrongClock(6 * time.Hour)}, // beyond all expiry times
	{name: "resumed during the failover", strike: (*matrix).pause, lasts: 3 * silenceLimit / 2, oneIn: 2},
	{name: "clock 6 h behind", strike: wrongClock(-6 * time.Hour), oneIn: 4},
	{name: "clock 2 s ahead", strike: wrongClock(2 * time.Second), oneIn: 4},
}

// refusalFaults leave the victim responsive, but it refuses requests.
var refusalFaults = []nodeFault{
	{name: "full disk", strike: fillDisk, isPartial: true},
	{name: "failed disk", strike: failDisk, isPartial: true},
}

func fillDisk(m *matrix) { m.disks[victim].SetCapacity(m.disks[victim].UsedBytes()) }

func failDisk(m *matrix) {
	m.flushVictim()
	p := m.process(victim)
	p.hasFailedDisk.Store(true)
	m.t.Cleanup(func() {
		if p.failedReads.Load() == 0 {
			m.t.Error("the fault has failed no read")
		}
	})
}

// diskError runs before each operation of the node's disk.
func (p *process) diskError(op vfs.Op) error {
	if !p.hasFailedDisk.Load() {
		return nil
	}
	if op.Kind == vfs.OpReadAt {
		p.failedReads.Add(1)
	}
	return syscall.EIO
}

func crashVictim(m *matrix) { m.crash(victim) }

func wrongClock(offset time.Duration) func(m *matrix) {
	return func(m *matrix) { testcluster.SetClockOffset(m.process(victim).node, offset) }
}

func (m *matrix) cutFromPeers(node int) {
	m.change(func() {
		for _, peer := range m.processes {
			m.net.Cut(m.processes[node].name, peer.name)
			m.net.Cut(peer.name, m.processes[node].name)
		}
	})
}

func (m *matrix) cutOff(node int) {
	m.isUnreachable[node].Store(true)
	m.cutFromPeers(node)
}

// crash is a power failure, which also loses the messages that the node has just sent.
func (m *matrix) crash(node int) {
	m.cutOff(node)
	m.kill(node, nil, vfs.KeepNone)
}

func (m *matrix) pause() {
	m.isUnreachable[victim].Store(true)
	m.change(func() { m.processes[victim].isStalled = true })
}

// recover ends every fault.
func (m *matrix) recover() {
	for node := range m.processes {
		p, isDead := m.process(node), false
		m.disks[node].SetCapacity(-1)
		if p.hasFailedDisk.Load() { // the engine stays read-only until it is reopened
			m.crash(node)
		}
		m.change(func() { p.isStalled, isDead = false, p.isDead })
		testcluster.SetClockOffset(p.node, 0)
		p.slowness.Store(nil)
		if isDead {
			m.start(node)
		}
		m.isUnreachable[node].Store(false)
	}
	m.change(m.net.Heal)
	close(m.recovered)
}
