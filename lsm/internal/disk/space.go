package disk

import (
	"errors"
	"fmt"
	"log/slog"
	"math"
	"path/filepath"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
)

// The ballast is a preallocated file that is released when the file system refuses a write, so that
// deletes and compactions can continue. A quota is a limit that the file system does not report,
// and that shows only as EDQUOT; see the type quota. [Usage] holds the measured sizes, and [Plan]
// the limits that follow from them, such as Available for new data and the Reserve that such data
// must leave free.

// State is the result of one measurement. It is immutable.
type State struct {
	Usage
	Plan

	Full  error // why new data is rejected; nil while it is accepted
	Stall Stall // the last report of the Watchdog
	// IsLow means that space is worth more than speed: nothing is cached or kept for reuse, and
	// garbage is reclaimed eagerly.
	IsLow bool

	// WriteLimit is the size of the active memtable above which a commit must call Space.Grant,
	// which measures the space again. Below it, commits rely on this measurement.
	WriteLimit int64
	Growth     float64 // rate at which the disk fills, in bytes per second
}

const (
	lowMemtables = 8 // space is low once fewer memtables than this fit
	// firstGrantBytes is the first WriteLimit. It doubles on demand, and the ballast grows with it,
	// so that a small database has a small ballast.
	firstGrantBytes = 256 << 10
	maxCapacity     = 1 << 60 // elastic file systems report 8 EiB, which means no limit
	growthWindow    = 5 * time.Minute
	// A closed database keeps its ballast only if less than keepBallastBelow is free, or if its
	// SSTables are keepBallastFactor times as large.
	keepBallastBelow, keepBallastFactor = 1 << 30, 16
)

// Space owns the disk space of one database. Each measurement reads the free space, adjusts the
// ballast, computes a [Plan] and publishes the result as a [State], which writers load without a
// lock. Once the disk counts as full, new data is rejected until a measurement finds space again.
// A Space is safe for concurrent use.
type Space struct {
	config  Config
	fs      vfs.FS
	dir     string
	log     *slog.Logger
	observe func(*Usage) // fills in the fields that describe the database

	state   atomic.Pointer[State]
	refused atomic.Uint64 // number of rejected writes

	// token is the lock that is held for measurements, and guards the fields below. It is a channel
	// because its holder performs I/O, and the simulated time of tests stands still while a
	// goroutine waits for a mutex.
	token       chan struct{}
	ballast     ballast
	quota       quota
	isActive    bool      // the ballast may grow
	granted     int64     // largest WriteLimit so far
	wanted      int64     // size of the rejected write that marked the disk as full
	measured    time.Time // time of the last measurement
	lastRefused uint64    // value of refused at the last measurement
}

// NewSpace returns the owner of the space in dir. It imposes no limit until the first Measure.
func NewSpace(c Config, fsys vfs.FS, dir string, log *slog.Logger, observe func(*Usage)) *Space {
	s := &Space{config: c, fs: fsys, dir: dir, log: log, observe: observe,
		token: make(chan struct{}, 1), granted: firstGrantBytes, quota: quota{fs: fsys, dir: dir},
		ballast: ballast{fs: fsys, name: filepath.Join(dir, datadir.BallastName)}}
	s.state.Store(&State{Plan: c.plan(Usage{}), WriteLimit: unlimited})
	return s
}

func (s *Space) lock()   { s.token <- struct{}{} }
func (s *Space) unlock() { <-s.token }

// State returns the latest state. It is one atomic load.
func (s *Space) State() *State { return s.state.Load() }

// update publishes a changed copy of the state.
func (s *Space) update(change func(*State)) *State {
	for {
		old := s.state.Load()
		next := *old
		change(&next)
		if s.state.CompareAndSwap(old, &next) {
			return &next
		}
	}
}

// SetStall publishes a report of the Watchdog. It never waits.
func (s *Space) SetStall(stall Stall) { s.update(func(st *State) { st.Stall = stall }) }

// Adopt takes over the ballast of an earlier run, so that recovery can release it.
func (s *Space) Adopt() {
	s.lock()
	defer s.unlock()
	if _, capacity, _ := vfs.Usage(s.fs, s.dir); capacity > 0 {
		s.ballast.adopt()
	}
}

// Activate lets s create and grow the ballast, and measures the space. Without Config.HasBallast,
// it deletes the ballast of an earlier run instead.
func (s *Space) Activate() {
	s.lock()
	defer s.unlock()
	s.isActive = true
	if !s.config.HasBallast {
		s.ballast.close(false) // false: do not keep the file
	}
	s.measureLocked()
}

// Measure reads the free space, adjusts the ballast and returns the new state.
func (s *Space) Measure() *State {
	s.lock()
	defer s.unlock()

	if s.isActive && s.State().Full != nil {
		s.quota.probe(&s.ballast) // tests whether a quota has been raised
	}
	st := s.measureLocked()
	if !s.isActive || !isBallastOversized(st) {
		return st
	}

	s.granted = firstGrantBytes
	s.ballast.shrink(s.ballastTarget(st.Usage, st.Plan))
	return s.measureLocked()
}

// isBallastOversized reports whether the ballast dates from a time with much more data. The free
// space plays no part, because the ballast must stay when another program fills the volume.
func isBallastOversized(st *State) bool {
	const dataFactor = 16 // a memtable of tiny entries is several times as large as its WAL records

	// The first term allows for the present data, and the second for twice the ballast of an empty
	// database; see ballastTarget.
	return st.Ballast > dataFactor*(st.Tables+st.Unflushed)+2*(firstGrantBytes+st.Margin)
}

// Grant is Measure for a commit that would take the memtable to the given size. It raises
// WriteLimit accordingly, up to Plan.MemtableBytes.
func (s *Space) Grant(memtableBytes int64) *State {
	s.lock()
	defer s.unlock()
	s.granted = max(s.granted, 2*memtableBytes)
	return s.measureLocked()
}

// Admit returns an error unless new data may take the given space. st is the latest state. If a
// write of ordinary size does not fit, the disk counts as full until it does. A write that is
// larger than the reserve is rejected without affecting other writes.
func (s *Space) Admit(st *State, bytes int64) error {
	isOrdinarySize := bytes <= st.Reserve
	if st.Full == nil && st.Available < bytes && isOrdinarySize {
		s.lock()
		s.wanted = bytes
		st = s.measureLocked()
		s.unlock()
	}
	if st.Full == nil && bytes <= st.Available {
		return nil
	}
	return s.Refuse(st, bytes)
}

// Refuse counts a write that needs the given space as rejected, and returns its error.
func (s *Space) Refuse(st *State, bytes int64) error {
	s.refused.Add(1)
	if st.Full != nil {
		return st.Full
	}
	return fmt.Errorf("%w: the write needs %d bytes, but %d are available: %w", kv.ErrDiskFull,
		bytes, max(st.Available, 0), syscall.ENOSPC)
}

// CountRefusal counts a write that was rejected because the file system has refused space.
func (s *Space) CountRefusal() { s.refused.Add(1) }

// Refused returns the number of rejected writes.
func (s *Space) Refused() uint64 { return s.refused.Load() }

// Release is called when the file system has refused space. It frees the ballast, rejects new data
// until the ballast fits again, and reports whether another attempt may succeed.
func (s *Space) Release(cause error) bool {
	s.lock()
	defer s.unlock()

	// Only the first error reveals the quota. Once the disk is full, an error may be due to a
	// probe, or to an operation that failed before the ballast was released.
	if errors.Is(cause, syscall.EDQUOT) && s.ballast.bytes > 0 && s.State().Full == nil {
		s.quota.learn()
		s.log.Warn("a disk quota limits the database", "bytes", s.quota.bytes)
	}

	isReleased := s.ballast.release()
	if isReleased && s.State().Full == nil {
		s.update(func(st *State) {
			st.Full = errFull
			st.IsLow = true
		})
		s.log.Error("rejecting new data; the ballast has been released", "error", errFull)
	}
	return s.ballast.released > 0 // a concurrent operation may have released it
}

var errFull = fmt.Errorf("%w: the remaining space is reserved for deletes and compactions; "+
	"delete data or free disk space: %w", kv.ErrDiskFull, syscall.ENOSPC)

// measureLocked publishes and returns a new state. It reads the free space, lets the ballast grow,
// computes the plan, and derives from it whether the disk is full or low, and the WriteLimit. If
// the file system cannot be queried, it returns the previous state.
func (s *Space) measureLocked() *State {
	old := s.State()
	used, capacity, err := s.quota.usage()
	if err != nil {
		return old // a write that lacks space reports that itself
	}

	if capacity < 0 || capacity > maxCapacity {
		used = 0
		capacity = 0
	}

	u := Usage{Capacity: capacity, Free: max(capacity-used, 0), Ballast: s.ballast.bytes}
	if capacity > 0 {
		u = s.observeConsistently(u)
		s.adjustBallast(&u)
	}

	p := s.config.plan(u)
	if s.ballast.released > 0 {
		// Under a quota, the reported free space may not exist. Only the released space is certain.
		p.CompactionSpace = min(p.CompactionSpace, s.ballast.released)
	}

	// Decide whether the disk is full. A full disk accepts new data again only when a whole
	// memtable fits, so that the state does not change with every write.
	needed := max(s.wanted, 1)
	if old.Full != nil {
		needed = max(needed, p.MemtableBytes)
	}

	var full error
	limit := min(p.MemtableBytes, s.granted)
	switch {
	case capacity == 0: // the file system reports no limit
		s.wanted = 0
		limit = unlimited
	case p.Available < needed || s.ballast.released > 0:
		// A full disk still accepts deletes. They must measure again when they have used half of
		// the space that is left for them.
		full = errFull
		limit = min(limit, max(p.DeleteSpace/2, minUnitBytes))
	default:
		s.wanted = 0
	}

	refused := s.refused.Load()

	// Space also counts as low if a write has been rejected since the last measurement.
	isLow := full != nil || refused != s.lastRefused || p.Available/lowMemtables < p.MemtableBytes
	s.lastRefused = refused

	growth := s.growth(old, u)
	if full != nil && old.Full == nil {
		s.log.Error("rejecting new data", "error", full, "free", u.Free, "reserve", p.Reserve)
	} else if full == nil && old.Full != nil {
		s.log.Info("disk space is available; accepting new data", "free", u.Free)
	}

	return s.update(func(st *State) {
		*st = State{Usage: u, Plan: p, Full: full, Stall: st.Stall, IsLow: isLow && capacity > 0,
			WriteLimit: limit, Growth: growth}
	})
}

// observeConsistently adds the usage of the database to a reading of the file system. An SSTable
// that is deleted between the reading and the observation counts as neither free nor obsolete, and
// the end of a large compaction would then look like a full disk. A result with less space than is
// wanted is therefore measured again if the free space has grown meanwhile.
func (s *Space) observeConsistently(reading Usage) Usage {
	const maxAttempts = 4
	for attempt := 1; ; attempt++ {
		u := reading
		s.observe(&u)
		if attempt == maxAttempts || s.config.plan(u).Available >= s.wanted {
			return u
		}
		used, capacity, err := s.quota.usage()
		if err != nil || capacity != u.Capacity || capacity-used <= u.Free {
			return u
		}
		reading.Free = capacity - used
	}
}

// ballastTarget returns the space for one flush and for the rewrite of one SSTable.
func (s *Space) ballastTarget(u Usage, p Plan) int64 {
	return min(p.MemtableBytes, s.granted) + u.LargestTable + p.Margin
}

// adjustBallast grows the ballast toward its target, as far as the free space allows, and updates
// u. After a release, ballast.released is the size that the ballast had. The disk counts as full
// until this function has restored the ballast and has reset that field to 0.
func (s *Space) adjustBallast(u *Usage) {
	b := &s.ballast
	p := s.config.plan(*u)
	target := min(s.ballastTarget(*u, p), p.MaxBallast)

	// Under an unknown quota, the only sign that there is space again is that the ballast regains
	// its former size. That size is limited to the ballast's share of the capacity.
	if s.quota.bytes == 0 {
		target = max(target, min(b.released, u.Capacity/ballastShare))
	}

	// Determine how much of the free space the ballast may take:
	//
	//   - Normally, it may take what the running compactions have left of their limit.
	//   - If no flush or compaction needs the space, it may take all but a margin, which keeps the
	//     space from other programs.
	//   - In either case, its growth must not be what fills the disk. While new data is accepted,
	//     it therefore grows only until it is as large as the space that remains for new data.
	spare := p.CompactionSpace - u.Outputs
	if u.Unflushed+u.Outputs == 0 {
		spare = u.Free - min(p.Margin, u.Free/8)
	}
	if b.released == 0 && p.Available > 0 {
		spare = min(spare, (p.Available-b.bytes)/2)
	}

	growth := min(target-b.bytes, spare)
	mayGrow := s.isActive && s.config.HasBallast && !b.unsupported
	if mayGrow && growth > b.bytes/8 { // it grows only in steps of more than an eighth
		if err := b.grow(b.bytes + growth); err != nil {
			s.log.Debug("cannot allocate the ballast", "error", err)
			return
		}
		u.Free -= growth
		u.Ballast = b.bytes
	}

	// The ballast does not grow by less than an eighth, so it counts as restored that close to
	// its target.
	if b.unsupported || b.bytes >= target-target/8 {
		b.released = 0
	}
}

// growth returns the exponentially weighted rate at which the free space shrinks.
func (s *Space) growth(old *State, now Usage) float64 {
	elapsed := time.Since(s.measured)
	s.measured = time.Now()
	if old.Capacity == 0 || now.Capacity == 0 {
		return 0
	}
	used := func(u Usage) int64 { return u.Used() - u.Obsolete - u.Outputs }
	window := growthWindow.Seconds()
	fade := math.Exp(-elapsed.Seconds() / window)
	return old.Growth*fade + float64(used(now)-used(old.Usage))/window
}

// Probe writes and syncs a byte of the ballast file, so that the Watchdog notices a hung disk
// although the database is idle. Only its duration matters. Without Config.HasBallast, the file
// holds only that byte.
func (s *Space) Probe() {
	s.lock()
	if s.State().Capacity > 0 {
		_ = s.ballast.create() // the next probe tries again
	}
	f := s.ballast.file
	s.unlock()
	if f == nil {
		return
	}
	if _, err := f.WriteAt([]byte{0}, 0); err == nil {
		_ = f.Sync()
	}
}

// Close closes the ballast, and deletes it if the disk is unlikely to fill before the next Open.
func (s *Space) Close() {
	s.lock()
	defer s.unlock()

	st := s.State()
	isUseful := st.Free < keepBallastBelow || st.Tables >= keepBallastFactor*s.ballast.bytes
	hasOpenFailed := !s.isActive // a failed Open must change nothing
	s.ballast.close((isUseful && s.config.HasBallast) || hasOpenFailed)
	s.isActive = false
}
