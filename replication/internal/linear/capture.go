package linear

import (
	"kvd/replication/cas"
	"kvd/replication/internal/feed/capture"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// newRecorder returns the recorder for the leaders of one shard; see package capture.
func newRecorder(e *env.Env) capture.Recorder {
	share := e.Config.BackgroundBytes() / 2 / env.DataShards
	return capture.Recorder{MaxBytes: min(share, 2*wire.MaxTxnBytes)}
}

// recordChosen implements cas.Leader.Chosen.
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
		return wire.AppendOpError(dst, &wire.UnavailableError{Need: 1}, false)
	}
	return r.mode.captures.Serve(dst, &r.op, lead.Round, e.Now.Since)
}
