package lsm

import "kvd/lsm/internal/disk"

// fillLevel is what the moves for lack of disk space depend on. The zero value needs none.
type fillLevel struct {
	version *version
	excess  int64 // in memtables, so that small writes of other programs change nothing
}

// noticeSpace starts a move after a measurement, if the disk is too full and the last move may not
// have sufficed. After a failure, loop retries at its own pace.
func (tm *tierManager) noticeSpace(space *disk.State) {
	var level fillLevel
	excess := excessBytes(space, tm.db.opts.Tier.DiskFull)
	if tm.cache != nil && excess > 0 && tm.moveFailure.Load() == nil {
		level = fillLevel{tm.db.state.Load().version, excess / space.MemtableBytes}
	}
	if level.version != nil && level != tm.noticed {
		signal(tm.filling)
	}
	tm.noticed = level
}

// excessBytes returns how much must move to bring the usage of the disk below threshold.
func excessBytes(space *disk.State, threshold float64) int64 {
	excess := space.Used() - int64(float64(space.Capacity)*threshold)
	if space.IsLow && threshold < 1 { // the reserve may keep the usage below the threshold
		return max(excess, space.MemtableBytes)
	}
	return excess
}
