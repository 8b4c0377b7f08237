package cluster

import (
	"errors"
	"io/fs"
	"time"

	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// schedule hands w to the scheduler if it is background work, unless the scheduler's queue is full.
// If it returns false, w does not yield, so any goroutine may execute it.
func (p *storageWorkers) schedule(w *replica.Work) bool {
	class, isBackground := backgroundClass(w)
	if !isBackground {
		return false
	}
	replica.SetYield(w, nil) // the core may submit a Work more than once
	return p.background.Submit(class, func(t *background.Task) {
		replica.SetYield(w, t.Yield)
		p.do(w)
	})
}

// logBackgroundError logs the error of w if the core works around it without reporting it.
func (p *storageWorkers) logBackgroundError(w *replica.Work) {
	_, isIOError := errors.AsType[*fs.PathError](w.Result.Err)
	switch {
	case w.Job == replica.JobIngestPages:
		p.log.Warn("cannot ingest streamed partitions; using ordinary writes",
			"error", w.Result.Err)
	case w.For == env.ForPut && isIOError:
		// A failing disk fails every write, so at most one error is logged per minute.
		minute := int64(p.clock.uptime()/time.Minute) + 1
		if p.ioErrorMinute.Swap(minute) != minute {
			p.log.Error("cannot coordinate a write; check the disk",
				"error", w.Result.Err)
		}
	}
}

// backgroundClass returns the class in which w is scheduled. Work for which a client may be
// waiting, such as the recovery of acceptors without a quorum, is not background work. Package
// background describes the classes.
func backgroundClass(w *replica.Work) (class background.Class, isBackground bool) {
	switch w.Job {
	case replica.JobHashObjects, replica.JobReadMissing, replica.JobMergePage,
		replica.JobIngestPages, replica.JobPersistTree:
		return background.Transfer, !w.IsUrgent()
	case replica.JobReadHints, replica.JobDeleteHints:
		return background.Handoff, true
	case replica.JobBuildTrees, replica.JobRetargetHints, replica.JobReindexTombstones,
		replica.JobDropPartition:
		return background.Repair, true
	case replica.JobPurgeExpired:
		if w.IsOverdue {
			return background.Overdue, true
		}
		return background.Reclaim, true
	case replica.JobScanTombstones, replica.JobCheckTombstones, replica.JobRecordAgreement,
		replica.JobPurgeTombstones, replica.JobCountTombstones:
		return background.Reclaim, true
	}

	return 0, false
}
