package replica

import "kvd/replication/internal/cas"

// RecoverRecords returns a job that stores the entries in partition 0, as a recovery's stream does.
func RecoverRecords(entries []Entry) *Work {
	run := func(r *Replica, w *Work) error { return r.acceptor.receiveRecords(w, cas.AcceptorState{}) }
	return newJob(JobRecoverRecords, run, nil).on(0, entries)
}
