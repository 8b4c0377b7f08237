// Package abandon recognizes requests whose clients have given up while this process was paused, or
// while they waited behind other commands.
//
// HTTP, Redis and memcached requests carry no deadline. A client that times out closes its
// connection, retries at another node, and goes on to write newer values. Its first attempt waits
// in the socket of the paused node, and would replace those values when the node resumes.
//
// A closed connection alone proves nothing, because some clients close theirs right after they have
// sent a request. A connection is abandoned only if it is closed and has received no data since the
// last pause ended. The kernel is queried only between a pause and the next data of a connection.
//
// Requests that exceed the receive window form a backlog in the client's kernel, which sends them
// after the pause, and only then the FIN. Their arrival does not prove that the client is waiting.
// The first write therefore reads ahead until the backlog ends, or has become too long to be one.
//
// A long pipeline, or any pipeline in a burst, can outlast the timeout of its client on a running
// node too. That node has replies to send, so it can test the client instead: wait.go says when,
// and probe.go how.
//
// A client that expects no reply cannot time out, so its writes are neither delayed nor refused.
package abandon

import (
	"log/slog"
	"sync/atomic"
	"time"

	"kvd/replication/client"
)

// ErrAbandoned refuses a write. It matches client.ErrClosed, which the node does not retry, and
// which tells a client that is still reading that it may retry.
var ErrAbandoned error = &client.RemoteError{Sentinel: client.ErrClosed,
	Text: "not executed: the node was paused or overloaded, and the client has closed its " +
		"connection"}

const (
	heartbeatInterval = 50 * time.Millisecond
	// minPause is the shortest time without a heartbeat that counts as a pause.
	minPause = 250 * time.Millisecond
)

// Detector notices the pauses of this process. A timer records a heartbeat every heartbeatInterval,
// and a gap of at least minPause between two heartbeats is a pause. A nil *Detector notices none.
type Detector struct {
	started time.Time
	log     *slog.Logger
	// These are durations since started. resumed is the end of the last pause, or 0. It is stored
	// before the heartbeat that ends the pause, so one of the two always reveals that pause.
	heartbeat, resumed atomic.Int64
	paused             atomic.Int64  // the last heartbeat before resumed
	abandoned          atomic.Uint64 // connections whose writes have been refused
	isStopped          atomic.Bool
	ignoresPauses      bool // see NewCounter
}

// NewCounter returns a Detector that notices no pause, and only counts and logs the clients that
// have gone.
func NewCounter(log *slog.Logger) *Detector {
	return &Detector{log: log, ignoresPauses: true}
}

// StartDetector returns a Detector that runs until Stop.
func StartDetector(log *slog.Logger) *Detector {
	d := &Detector{started: time.Now(), log: log}
	d.beat()
	return d
}

// Stop ends the heartbeats. The connections must not be used afterwards.
func (d *Detector) Stop() {
	if d != nil {
		d.isStopped.Store(true)
	}
}

// Abandoned returns the number of connections whose writes have been refused.
func (d *Detector) Abandoned() uint64 {
	if d == nil {
		return 0
	}
	return d.abandoned.Load()
}

// beat records a heartbeat and the pause that it ends, if any, and schedules the next heartbeat.
func (d *Detector) beat() {
	now := time.Since(d.started)
	paused, resumed := d.lastPause(now)
	d.paused.Store(int64(paused))
	d.resumed.Store(int64(resumed))
	d.heartbeat.Store(int64(now))
	if !d.isStopped.Load() {
		time.AfterFunc(heartbeatInterval, d.beat)
	}
}

// lastPause returns when the last pause began and ended, or zeros if there was none.
func (d *Detector) lastPause(now time.Duration) (paused, resumed time.Duration) {
	if last := time.Duration(d.heartbeat.Load()); now-last >= minPause {
		return last, now // after a pause, requests can run before the next heartbeat
	}
	return time.Duration(d.paused.Load()), time.Duration(d.resumed.Load())
}
