package lsm

import (
	"sync/atomic"
	"time"

	"kvd/lsm/internal/disk"
	"kvd/sstable"
)

// maxRefreshWait bounds the wait for a measurement, because the disk may hang.
const maxRefreshWait = 50 * time.Millisecond

// diskSleep suspends the periodic measurements of free space while nothing depends on them, so that
// an idle database does not wake every second.
type diskSleep struct {
	// ended is nil unless the measurements are suspended. The next measurement closes the channel.
	ended atomic.Pointer[chan struct{}]
	seq   sstable.Seq // the last write at the previous tick; used only by diskManager.loop
}

func (s *diskSleep) isActive() bool { return s.ended.Load() != nil }

// end releases the callers of refresh.
func (s *diskSleep) end() {
	if ended := s.ended.Swap(nil); ended != nil {
		close(*ended)
	}
}

// sleepIfIdle is called when a periodic measurement is due. If it is not needed, sleepIfIdle waits
// until one is requested. A program that has asked to be told of a full or stalled disk always
// needs it. The result is false if the DB is closing.
func (d *diskManager) sleepIfIdle() bool {
	db := d.db
	db.mu.Lock()
	seq := db.published.Seq()
	isBusy := seq != d.sleep.seq || db.jobs > 0 || db.compactor.lacksSpace
	db.mu.Unlock()

	d.sleep.seq = seq
	isMonitored := db.opts.RejectWhenStalled || db.opts.OnEvent != nil
	// Only polling reveals that a checkpoint has released its hard links; see linkedFiles.
	watchesLinks := db.tiering.linked.bytes.Load() > 0
	if isBusy || d.State().IsLow || db.failure.Load() != nil || isMonitored || watchesLinks {
		return true
	}

	ended := make(chan struct{})
	d.sleep.ended.Store(&ended)
	select {
	case <-db.done:
		return false
	case <-d.wake:
		return true
	}
}

// refresh returns the state. If the measurements were suspended, it first waits for a new one,
// because other programs may have filled the volume meanwhile.
func (d *diskManager) refresh() *disk.State {
	if ended := d.sleep.ended.Load(); ended != nil {
		signal(d.wake)
		select {
		case <-*ended:
		case <-time.After(maxRefreshWait):
			d.sleep.end() // later callers need not wait as well
		}
	}
	return d.State()
}
