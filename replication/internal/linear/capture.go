package linear

import (
	"kvd/replication/internal/cas"
	"kvd/replication/internal/feed/capture"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// A capture records the writes to one hash tag for a short time, so that a mirror of the bucket can
// obtain the state of one moment; see package capture. The partition leader keeps it in memory.
// This file passes the leader's writes to the recorder, and serves the requests for captures.

// newRecorder returns the recorder for the leaders of one shard. All shards together use at most
// half of the memory for background work.
func newRecorder(e *env.Env) capture.Recorder {
	share := e.Config.BackgroundBytes() / 2 / env.DataShards
	return capture.Recorder{MaxBytes: min(share, 2*wire.MaxTxnBytes)}
}

// recordChosen implements cas.Leader.Chosen, which is called when a majority has accepted a write.
func (lm *Mode) recordChosen(key string, rec *cas.Record) {
	if !lm.captures.IsActive() {
		return
	}
	w := capture.Write{Key: []byte(key)}
	if rec.Exists() {
		w.Value = rec.Value
		w.Version = uint64(rec.Version)
		w.Expires = rec.Expires
	}
	lm.captures.Record(w, lm.env.Now.Since)
}

// appendCapture begins or ends a capture, once the read that carries the request has succeeded.
func (r *casOp) appendCapture(e *env.Env, dst []byte) []byte {
	lead := &r.mode.leaderOpOf(r.part).leader
	if !lead.IsLeading { // the round of the read has ended in the same step
		return wire.AppendOpError(dst, &wire.UnavailableError{Need: 1})
	}
	return r.mode.captures.Serve(dst, &r.op, lead.Round, e.Now.Since)
}
