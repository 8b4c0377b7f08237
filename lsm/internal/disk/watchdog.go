package disk

import (
	"fmt"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/kv"
)

const (
	// stallAfter is how long an operation must be pending to count as a stall.
	stallAfter = 5 * time.Second
	// A sync gets one more second for each syncBytesPerSecond that it has to write, up to
	// maxSyncGrace, so that a large file on a busy disk is not taken for a stall.
	syncBytesPerSecond, maxSyncGrace = 16 << 20, 4 * time.Second

	watchInterval = 250 * time.Millisecond
	watchSlots    = 64
)

// Stall describes the oldest pending operation that has taken too long. It is zero if none has.
type Stall struct {
	Op       string
	Duration time.Duration
	Err      error // for the writes that are rejected
}

// operation names a kind of operation on one file.
type operation struct {
	verb, name string
	grace      atomic.Int64 // a time.Duration in addition to stallAfter
}

// slot holds one pending operation.
type slot struct {
	op   atomic.Pointer[operation]
	uses atomic.Uint64 // distinguishes consecutive operations
	_    [48]byte      // one cache line for each slot
}

// end ends the operation of s, which may be nil.
func (s *slot) end() {
	if s != nil {
		s.uses.Add(1)
		s.op.Store(nil)
	}
}

// Watchdog notices disk operations that stay pending. An operation reads no clock: it only occupies
// one of the slots, from begin to end. A timer, which runs only while there is I/O, checks the
// slots every watchInterval and counts how often it finds the same operation there. A suspended
// process makes no checks, and therefore does not look like a stalled disk. The file system in
// fs.go calls begin and end around its operations.
type Watchdog struct {
	slots   [watchSlots]slot
	isArmed atomic.Bool // the timer is set
	stalls  atomic.Uint64
	log     *slog.Logger
	report  func(Stall)

	mu    sync.Mutex
	timer *time.Timer // nil after Stop
	seen  [watchSlots]sighting
	stall Stall
}

// sighting is what the previous check found in a slot.
type sighting struct {
	op      *operation
	uses    uint64
	pending time.Duration // how long the checks have found this operation
}

// NewWatchdog returns a Watchdog that calls report, which must not block, at every check during a
// stall and once after it.
func NewWatchdog(log *slog.Logger, report func(Stall)) *Watchdog {
	w := &Watchdog{log: log, report: report}
	w.isArmed.Store(true)
	w.mu.Lock()
	defer w.mu.Unlock()
	w.timer = time.AfterFunc(watchInterval, w.check)
	return w
}

// Stalls returns the number of stalls so far.
func (w *Watchdog) Stalls() uint64 { return w.stalls.Load() }

// Stop ends the checks.
func (w *Watchdog) Stop() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.timer != nil {
		w.timer.Stop()
		w.timer = nil
	}
}

// begin records that op is pending. It returns nil if all slots are taken, in which case the
// operations in them reveal a stall.
func (w *Watchdog) begin(op *operation) *slot {
	first := rand.Uint32()
	for i := range uint32(watchSlots) {
		s := &w.slots[(first+i)%watchSlots]
		if !s.op.CompareAndSwap(nil, op) {
			continue
		}
		if !w.isArmed.Load() {
			w.mu.Lock()
			w.armLocked()
			w.mu.Unlock()
		}
		return s
	}
	return nil
}

func (w *Watchdog) armLocked() {
	if !w.isArmed.Swap(true) && w.timer != nil {
		w.timer.Reset(watchInterval)
	}
}

// check runs on the timer. It compares each slot with the previous check, and sets the timer again
// if any operation is pending.
func (w *Watchdog) check() {
	w.mu.Lock()
	defer w.mu.Unlock()

	w.isArmed.Store(false) // before reading the slots, or a new operation could be missed
	var oldest sighting
	for i := range w.slots {
		now := sighting{op: w.slots[i].op.Load(), uses: w.slots[i].uses.Load()}
		was := w.seen[i]
		if now.op != nil && now.op == was.op && now.uses == was.uses {
			now.pending = was.pending + watchInterval
		}

		w.seen[i] = now
		if now.op == nil {
			continue
		}

		w.armLocked()
		limit := stallAfter + time.Duration(now.op.grace.Load())
		if now.pending >= limit && now.pending > oldest.pending {
			oldest = now
		}
	}
	w.reportLocked(oldest)
}

// reportLocked reports a stall of the given operation or, if oldest is zero, the end of a stall.
func (w *Watchdog) reportLocked(oldest sighting) {
	was := w.stall
	switch {
	case oldest.op != nil:
		op := oldest.op.verb + " " + filepath.Base(oldest.op.name)
		w.stall = Stall{op, oldest.pending, fmt.Errorf("%w: %s has been pending for %v",
			kv.ErrDiskStalled, op, oldest.pending.Truncate(time.Second))}
	case was.Err != nil: // the stall has ended
		w.stall = Stall{}
	default:
		return
	}

	if was.Err == nil {
		w.stalls.Add(1)
	}

	w.report(w.stall) // before logging, because the log may be on the same disk
	if was.Err == nil {
		go w.log.Error("disk stalled; check the volume", "operation", w.stall.Op)
	} else if w.stall.Err == nil {
		go w.log.Info("disk responds again", "stalled_for", was.Duration)
	}
}
