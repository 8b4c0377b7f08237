package replica

import (
	"fmt"
	"slices"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/version"
)

// As its disk fills, a replica refuses writes in this order:
//
//  1. Values that hints, anti-entropy, streams and fallback writes bring, once the disk is DiskLow.
//     The remaining space is left to clients.
//  2. Values from clients and read repair, once the engine rejects new data.
//  3. Paxos records that the leader cannot store without this replica, once most of the engine's
//     reserve is used. See cas.Message.UsesReserve.
//  4. The final records of mirrors. See PromotionReserve.
//
// Deletions and metadata are refused only if the engine has no space at all.

// DiskState summarizes the condition of a node's disk. These are wire values.
type DiskState uint8

const (
	DiskUnknown DiskState = 0 // the size is unknown, or the node runs an older version
	DiskOK      DiskState = 1
	DiskLow     DiskState = 2 // repair stores only deletions
	DiskFull    DiskState = 3 // clients can also only delete
	DiskStalled DiskState = 4 // the disk does not complete operations
)

// LacksRoom reports whether the node refuses the values that repair sends.
func (s DiskState) LacksRoom() bool { return s == DiskLow || s == DiskFull }

// RoomForRepair returns how many bytes repair and streams may add, or -1 if that is unknown.
func RoomForRepair(d lsm.DiskMetrics) int64 {
	if d.AvailableBytes < 0 {
		return -1
	}
	return max(d.AvailableBytes-d.ReserveBytes/4, 0)
}

func diskStateOf(d lsm.DiskMetrics) DiskState {
	switch room := RoomForRepair(d); {
	case d.Stalled > 0:
		return DiskStalled
	case d.IsFull:
		return DiskFull
	case room < 0:
		return DiskUnknown
	case room == 0:
		return DiskLow
	}
	return DiskOK
}

// MayRewrite reports whether values that do not add data may use the reserve. The rewritten values
// take space until they are compacted, so the last part of the reserve is kept for deletions.
func MayRewrite(d lsm.DiskMetrics) bool { return d.FreeBytes >= d.ReserveBytes/4 }

// disk returns the state of the store's disk. It does not block.
func (st *objectStore) disk() lsm.DiskMetrics { return diskOf(st.store) }

func diskOf(store Store) lsm.DiskMetrics {
	switch s := store.(type) {
	case EngineStore:
		return s.DB.Disk()
	case interface{ Disk() lsm.DiskMetrics }: // a simulated disk
		return s.Disk()
	}
	return lsm.DiskMetrics{AvailableBytes: -1}
}

// errLowSpace refuses background writes.
var errLowSpace = fmt.Errorf("%w: the remaining space is kept for the writes of clients",
	lsm.ErrDiskFull)

// checkRoomForRepair returns an error if background work must not add values.
func (st *objectStore) checkRoomForRepair() error {
	if RoomForRepair(st.disk()) == 0 {
		return errLowSpace
	}
	return nil
}

// admit decides which disk space the batch b of w may use.
func (st *objectStore) admit(w *Work, b *lsm.Batch, changes []change) error {
	switch {
	case !addsData(w, changes):
		b.AllowWhenFull()
	case len(changes) == 1 && IsPromotionRecord(changes[0].key) && st.promotions.Take(st.disk(), b):
		b.AllowWhenFull()
	case w.Kind == WorkPaxos:
		if w.Question.Request.UsesReserve && MayRewrite(st.disk()) {
			b.AllowWhenFull()
		}
	case st.isBackground(w):
		return st.checkRoomForRepair()
	}
	return nil
}

// isBackground reports whether w is anything but a client's write to one of the key's replicas.
func (st *objectStore) isBackground(w *Work) bool {
	if (w.Kind != WorkUpdate && w.Kind != WorkMerge) || w.isRepair {
		return true
	}
	return len(w.Targets) > 0 && !st.placement.Load().Writes(st.self, w.Part)
}

// SetRepair marks a WorkMerge as background repair, which is refused before clients' writes are.
func SetRepair(w *Work) { w.isRepair = true }

// addsData reports whether w stores values, or hints for values.
func addsData(w *Work, changes []change) bool {
	if len(changes) == 0 && len(w.Targets) > 0 {
		return !w.OnlyDeletions && !HasDeletion(&w.Object)
	}
	for i := range changes {
		if changes[i].addsData(w) {
			return true
		}
	}
	return false
}

// addsData is false for a deletion, even if it rewrites the siblings that it does not cover. It may
// also bring a sibling that this replica has missed, provided that the object does not grow.
// Anti-entropy can wait, so it must not make the values grow either. A move gets no such exception,
// because hints and anti-entropy deliver these deletions.
func (c *change) addsData(w *Work) bool {
	if cas.IsCommitKey(c.key) {
		rec, _ := cas.RecordOf(c.next)
		entries, _ := cas.DecodeCommit(rec.Value)
		return slices.ContainsFunc(entries, func(e cas.CommitEntry) bool { return !e.Deleted })
	}
	for i := range c.next.Siblings {
		if s := &c.next.Siblings[i]; !isDeletion(s) && !c.old.Clock.Covers(s.Dot) {
			if w.Kind == WorkMergePage &&
				(!w.isRepair || valueBytes(&c.next) > valueBytes(&c.old)) {
				return true
			}
			return !HasDeletion(&c.next) || c.next.SiblingsBytes() > c.old.SiblingsBytes()
		}
	}
	return false
}

func valueBytes(o *version.Object) (n int) {
	for i := range o.Siblings {
		n += len(o.Siblings[i].Value)
	}
	return n
}

func isDeletion(s *version.Sibling) bool { return s.Tombstone || s.Emptied }

// HasDeletion reports whether o has a tombstone or a purged value, and may therefore free space on
// a replica that lacks it.
func HasDeletion(o *version.Object) bool {
	for i := range o.Siblings {
		if isDeletion(&o.Siblings[i]) {
			return true
		}
	}
	return false
}

// applyMetadata applies a batch that adds no values, and may therefore use the reserve.
func applyMetadata(s Store, b *lsm.Batch) error {
	b.AllowWhenFull()
	return s.Apply(b)
}

// diskWatch holds the result of the last CheckDisk, so that requests need only an atomic load.
type diskWatch struct {
	state atomic.Uint32
	stall atomic.Pointer[error]
}

// CheckDisk updates DiskState and StallError, and returns the figures. It does not block.
func (r *Replica) CheckDisk() lsm.DiskMetrics {
	d := r.objects.disk()
	r.disk.state.Store(uint32(diskStateOf(d)))
	if d.Stalled == 0 {
		r.disk.stall.Store(nil)
		return d
	}
	err := fmt.Errorf("%w on %s; use another node", lsm.ErrDiskStalled, r.objects.self)
	r.disk.stall.Store(&err)
	return d
}

// DiskState returns the state of the disk at the last CheckDisk.
func (r *Replica) DiskState() DiskState { return DiskState(r.disk.state.Load()) }

// StallError returns an error that matches lsm.ErrDiskStalled if the disk was stalled at the last
// CheckDisk, and otherwise nil.
func (r *Replica) StallError() error {
	if err := r.disk.stall.Load(); err != nil {
		return *err
	}
	return nil
}

// refuseIfStalled fails w without executing it if the disk is stalled and clients or peers can
// cause any amount of such work. The node's own background work is bounded, and waits for the disk.
func (r *Replica) refuseIfStalled(w *Work) (isRefused bool) {
	err := r.StallError()
	if err == nil {
		return false
	}
	switch w.Kind {
	case WorkUpdate, WorkMerge, WorkRead, WorkHint, WorkScan, WorkScanDigest, WorkPaxos, WorkVote,
		WorkDigests, WorkObjects, WorkReadMissing, WorkCheck, WorkPurgeTombstones, WorkRecords,
		WorkTakeCopies, WorkCountKeys:
		w.Result = Result{Err: err}
		return true
	}
	return false
}
