package standalone

import (
	"time"

	"kvd/lsm"
	"kvd/replication/internal/feed/capture"
	"kvd/replication/wire"
)

const maxCaptureBytes = 4 * wire.MaxTxnBytes

// captureState holds the captures that clients have begun. A capture records the writes to a group
// of versioned keys for a short time, so that a mirror gets their state at one moment; see package
// capture. It is guarded by versions.mu, which every write of a versioned key holds.
type captureState struct {
	capture.Recorder
	began time.Time // of the first capture; it distinguishes the runs of the node
}

// AppendCapture appends the response to a request with IsCapture. The caller must call SyncReads
// before it responds.
func (s *Store) AppendCapture(dst []byte, op *wire.Op) ([]byte, error) {
	if !s.IsVersioned(op.Key) {
		return dst, s.NotLinearizable()
	}
	s.versions.mu.Lock()
	defer s.versions.mu.Unlock()
	c := &s.feed.captures
	if c.began.IsZero() {
		c.began = time.Now()
		c.MaxBytes = maxCaptureBytes
	}
	// A cluster passes the leader's round. Here c.began takes its place, so that the ID of a
	// capture from before a restart matches no later one.
	return c.Serve(dst, op, uint64(c.began.UnixNano()), time.Since(c.began)), nil
}

// recordBatch passes the writes of a batch that has been applied to the captures.
func (c *captureState) recordBatch(b *lsm.Batch) {
	if !c.IsActive() {
		return
	}

	now := time.Since(c.began)
	b.Each(func(kind lsm.Kind, key, object []byte) bool {
		if key[0] != objectPrefix {
			return true
		}
		w := capture.Write{Key: key[1:]}
		if kind == lsm.KindPut {
			o, _ := decodeValues(object, w.Key) // this process has encoded it
			rec := recordAt(&o, 0)              // the time 0 keeps an expired value
			w.Value = rec.Value
			w.Version = uint64(rec.Version)
			w.Expires = rec.Expires
		}
		c.Record(w, now)
		return true
	})
}
