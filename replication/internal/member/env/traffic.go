package env

import (
	"sync/atomic"
	"time"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
)

// traffic describes the messages to and from one peer. A node is divided into shards that run
// concurrently (see Control). All of them share this state, so that one slow response warns them
// all, and so that reads that arrive together choose the same replica and share a packet. The
// fields are updated one by one: a sample that is lost to a concurrent update only makes an
// estimate a little less precise.
type traffic struct {
	latency // of requests that need the peer's store
	// Confirms is the latency of the Confirm messages with which a Paxos leader checks that it
	// still leads, and of MsgStamps. It is separate, because neither needs the peer's disk.
	Confirms latency

	outstanding atomic.Int32    // requests without a response
	burst       atomic.Int32    // requests that were sent at burstAt
	burstAt     atomicDuration  // time of the latest request
	heardAt     atomicDuration  // last message outside the control shard
	sentVersion atomic.Uint64   // topology version that the peer is known to have
	clock       peerClock       // see forwardtiming.go
	samples     verdict.Samples // see verdict.go
	Sender      sender.Peer     // for the writes that this node forwards to the peer
	probeState
	peerDisk
}

// latency estimates a response time as TCP does (RFC 6298). The mean plus four mean deviations is
// near the 95th percentile on a typical network.
type latency struct {
	mean         atomicDuration // 0 before the first response
	deviation    atomicDuration
	lastResponse atomicDuration // Env.RequestSent also raises it, if no request is outstanding
	sampledAt    atomicDuration
}

const (
	hedgeFloor   = 1 * time.Millisecond   // a shorter delay is normal
	hedgeUnknown = 50 * time.Millisecond  // before anything was measured
	hedgeCeiling = 500 * time.Millisecond // the longest wait before hedging
)

// NoteResponse updates the estimate with one response time. The responses of a batch are one
// sample, because their equal times would take the deviation to zero.
func (t *latency) NoteResponse(now, took time.Duration) {
	t.lastResponse.raise(now)
	if t.sampledAt.get() == now {
		return
	}
	t.sampledAt.set(now)
	mean := t.mean.get()
	deviation := t.deviation.get()
	if mean == 0 {
		t.deviation.set(took / 2)
		t.mean.set(took)
		return
	}
	diff := took - mean
	t.mean.set(mean + diff/8)
	t.deviation.set(deviation + (max(diff, -diff)-deviation)/4)
}

// Mean returns the mean response time.
func (t *latency) Mean() time.Duration { return t.mean.get() }

// latencyLifetime is how long an estimate is trusted without a further response.
const latencyLifetime = 100 * time.Millisecond

// IsOutdated reports whether the peer has not responded to any request recently.
func (t *latency) IsOutdated(now time.Duration) bool {
	return now-t.lastResponse.get() > latencyLifetime
}

// HedgeDelay returns how long to wait for a response before another node is tried.
func (t *latency) HedgeDelay() time.Duration {
	if t.mean.get() == 0 {
		return hedgeUnknown
	}
	return min(max(t.upperEstimate(), hedgeFloor), hedgeCeiling)
}

func (t *latency) upperEstimate() time.Duration { return t.mean.get() + 4*t.deviation.get() }

// SilentAfter is how long requests to a node can go without a response before other nodes take its
// place. That applies even if the node still returns pings.
const SilentAfter = 250 * time.Millisecond

// silentRoundTrips extends SilentAfter for a distant peer. A request that is forwarded to a new
// leader takes up to five round trips.
const silentRoundTrips = 6

// MinRoundTrip returns a lower bound on the round trip to the peer, or 0 before the first ping.
func (t *traffic) MinRoundTrip() time.Duration {
	roundTrip, _ := t.minRTT.Get()
	return roundTrip
}

// Several predicates judge a peer. They differ in their evidence:
//
//   - Env.IsSilent (probe.go): pings have gone without a response for too long. A peer that is only
//     slow to serve requests is not silent in this sense.
//   - Env.IsFailing: the peer is unreachable, is silent in that sense, or has a stalled disk.
//   - traffic.silent: requests or pings have gone without a response for SilentAfter or more, or
//     the disk is stalled. Env.IsResponsive is its opposite for a reachable peer.
//   - Env.IsStuck: requests have gone without a response for much longer than is usual for the
//     peer. It ignores pings.

// silent reports whether requests or pings have gone without a response for too long, or the peer
// has reported a stalled disk.
func (t *traffic) silent(now time.Duration) bool {
	// t.slack extends the limit while this node is slow or busy itself. t.silence is the time for
	// which a reply from the peer has been due. probe.go maintains both.
	limit := SilentAfter + t.slack.get()
	timeout := max(limit, silentRoundTrips*t.MinRoundTrip())
	if t.outstanding.Load() > 0 && now-t.lastResponse.get() > timeout {
		return true
	}
	return t.silence.get() > limit || t.diskAt(now) == replica.DiskStalled
}

// IsFailing reports whether a node is unreachable, returns no pings or has a stalled disk.
func (e *Env) IsFailing(id ring.NodeID) bool {
	return !e.Reachable(id) || e.IsSilent(id) ||
		e.Link(id).diskAt(e.Now.Since) == replica.DiskStalled
}

// IsResponsive reports whether a node is reachable and responds to requests; see traffic.silent.
func (e *Env) IsResponsive(id ring.NodeID) bool {
	return e.Reachable(id) && (id == e.Self || !e.Links[id].silent(e.Now.Since))
}

// IsStuck reports whether a peer has completed no request for much longer than usual, although it
// may return pings.
func (e *Env) IsStuck(id ring.NodeID) bool {
	l := e.Links[id]
	return l != nil && l.outstanding.Load() > 0 &&
		e.Now.Since-l.lastResponse.get() > max(probeTimeout, l.upperEstimate())
}

// MaxBurst is the approximate number of requests that fit in one or two packets.
const MaxBurst = 32

// Cost returns the expected response time, by which replicas are ranked. Requests sent at this
// instant do not count: one more would share their packet, whereas another replica would need its
// own.
func (t *traffic) Cost(now time.Duration) time.Duration {
	// These two times are not estimates. They rank a silent peer last, and a suspect one, such as a
	// peer that is shutting down (see probe.go), before it.
	if t.silent(now) {
		return time.Hour
	}
	if t.isSuspect(now) {
		return time.Minute + t.mean.get()
	}
	waiting := t.outstanding.Load()
	if t.burstAt.get() == now {
		waiting -= min(t.burst.Load(), MaxBurst, waiting)
	}
	return (t.mean.get() + time.Microsecond) * time.Duration(1+waiting)
}

// RequestSent records an outstanding request to a peer. Each call needs a matching call of
// RequestDone.
func (e *Env) RequestSent(to ring.NodeID) {
	l := e.Links[to]
	now := e.Now.Since
	if l == nil {
		return
	}

	// An idle peer's last response may be old. It is renewed before the request is counted, or
	// another shard could see an outstanding request with that old time and find the peer silent.
	if l.outstanding.Load() == 0 {
		l.lastResponse.raise(now)
	}

	l.outstanding.Add(1)
	e.Probe(to)
	if l.burstAt.get() != now {
		l.burstAt.set(now)
		l.burst.Store(1)
	} else if l.burst.Load() < MaxBurst {
		l.burst.Add(1)
	}
}

// RequestDone ends an outstanding request. took is its response time, or negative if it was
// abandoned.
func (e *Env) RequestDone(node ring.NodeID, took time.Duration) {
	l := e.Links[node]
	if l == nil {
		return
	}
	// The count is reset when the connection changes, so it may be zero already.
	for n := l.outstanding.Load(); n > 0 && !l.outstanding.CompareAndSwap(n, n-1); {
		n = l.outstanding.Load()
	}
	if took >= 0 {
		l.Replied(e.Now.Since)
		l.NoteResponse(e.Now.Since, took)
	}
}

// HedgeDelay returns how long to wait for a node's response before another node is tried.
func (e *Env) HedgeDelay(node ring.NodeID) time.Duration {
	if l := e.Links[node]; l != nil {
		return l.HedgeDelay()
	}
	return hedgeCeiling // a local read, possibly from the object store
}

// Heard records that a shard other than the control shard has received a message from the peer.
func (t *traffic) Heard(now time.Duration) { t.heardAt.raise(now) }

// BeforeGossip must precede every update of the liveness states, in the same step of the control
// shard. It passes the calls of Heard to the failure detector.
func (e *Env) BeforeGossip() {
	e.touched.isAll = true // the next Publish must examine the state of every peer; see view.go
	for i := range e.Place.Members {
		id := e.Place.Members[i].ID
		if l := e.Links[id]; l != nil {
			e.Members.HeardEarlier(l.heardAt.get(), id)
		}
	}
}
