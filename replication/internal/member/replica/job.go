package replica

import (
	"kvd/lsm"
	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
)

// Job names storage work outside the request path. Such a Work consists of two closures: one that
// Replica.Do runs, and a continuation that the requesting shard calls with the outcome. A function
// of this package builds each, so that a request and its continuation stand together:
//
//	e.Do(replica.CountKeys(step, func(c replica.BucketCount) { ... }))
//
// The continuation is called once: after an error, or else when the job has run and, if it is a
// synced job, has become durable. The name selects how the job is scheduled, and lets the simulator
// delay it.
type Job string

const (
	JobBuildTrees  Job = "build trees"
	JobPersistTree Job = "persist tree"

	JobStoreRecordHints Job = "store record hints"
	JobReadHints        Job = "read hints"
	JobDeleteHints      Job = "delete hints"
	JobRetargetHints    Job = "retarget hints"

	JobScanTombstones    Job = "scan tombstones"
	JobCheckTombstones   Job = "check tombstones"
	JobRecordAgreement   Job = "record agreement"
	JobPurgeTombstones   Job = "purge tombstones"
	JobCountTombstones   Job = "count tombstones"
	JobReindexTombstones Job = "reindex tombstones"
	JobPurgeExpired      Job = "purge expired"

	JobHashObjects   Job = "hash objects"
	JobReadMissing   Job = "read missing"
	JobMergePage     Job = "merge page"
	JobIngestPages   Job = "ingest pages"
	JobDropPartition Job = "drop partition"

	JobDropRecords      Job = "drop records"
	JobRecoverRecords   Job = "recover records"
	JobCompleteRecovery Job = "complete recovery"
	JobRepairRecords    Job = "repair records"
	JobSurveyRecords    Job = "survey records"
	JobSweepRecords     Job = "sweep records"

	JobVote                Job = "vote"
	JobStoreBootstrapValue Job = "store bootstrap value"
	JobApplyTopology       Job = "apply topology"
	JobStoreRecoveryFence  Job = "store recovery fence"
	JobConfirmIncarnation  Job = "confirm incarnation"
	JobStoreHistory        Job = "store history"
	JobCountKeys           Job = "count keys"
)

// NewJob returns a job that calls run outside the shards, where it may block, and then done, which
// may be nil. run must not change objects, because the Merkle trees describe them.
func NewJob(name Job, run func(Store) error, done func(error)) *Work {
	return newJob(name, func(r *Replica, _ *Work) error { return run(r.objects.store) }, done)
}

// NewSyncedJob is like NewJob, but the store is synced between run and done.
func NewSyncedJob(name Job, run func(Store) error, done func(error)) *Work {
	return NewJob(name, run, done).synced()
}

// JoinJobs returns a job that runs several of the same kind in turn, so that they share a sync. It
// stops at an error, and calls all continuations with the same outcome, and then done.
func JoinJobs(jobs []*Work, done func(error)) *Work {
	run := func(r *Replica, w *Work) error {
		for _, job := range jobs {
			if err := job.run(r, w); err != nil {
				return err
			}
		}
		return nil
	}
	joined := newJob(jobs[0].Job, run, func(err error) {
		for _, job := range jobs {
			job.done(err)
		}
		done(err)
	})
	joined.Durability = jobs[0].Durability
	return joined
}

func newJob(name Job, run func(*Replica, *Work) error, done func(error)) *Work {
	return &Work{Kind: WorkJob, Job: name, Durability: lsm.NoSync, run: run, done: done}
}

// synced makes the continuation of a job wait for a sync.
func (w *Work) synced() *Work {
	w.Durability = lsm.Sync
	return w
}

// on sets the partition of a job, whose epoch the job then carries, and the entries to process.
func (w *Work) on(part ring.Partition, entries []Entry) *Work {
	w.Part = part
	w.Entries = entries
	return w
}

// onlyCountError is the continuation of a job that nothing waits for. Unlike nil, it has the result
// delivered, so that the core counts an error.
func onlyCountError(error) {}

// HasContinuation reports whether w is a job whose result must be delivered.
func (w *Work) HasContinuation() bool { return w.done != nil }

// Continue handles a result of a job. A synced job has two, of which the first is ignored.
func (w *Work) Continue() {
	if w.Durability == lsm.NoSync || w.Result.Durable || w.Result.Err != nil {
		if invariants.Enabled {
			invariants.Assert(!w.isContinued, "the continuation of a job is called once")
			w.isContinued = true
		}
		w.done(w.Result.Err)
	}
}

// IsBulk reports whether the work reads or writes many objects.
func (w *Work) IsBulk() bool {
	switch w.Job {
	case JobBuildTrees, JobPersistTree, JobReindexTombstones, JobPurgeExpired, JobHashObjects,
		JobReadMissing, JobMergePage, JobIngestPages, JobDropPartition, JobDropRecords,
		JobSurveyRecords, JobSweepRecords, JobCountKeys:
		return true
	}
	return false
}

// isOnDemand reports whether clients or peers can cause any amount of work like w.
func (w *Work) isOnDemand() bool {
	switch w.Job {
	case JobStoreRecordHints, JobCheckTombstones, JobPurgeTombstones, JobReadMissing,
		JobRepairRecords, JobVote, JobCountKeys:
		return true
	}
	return w.Kind != WorkJob
}
