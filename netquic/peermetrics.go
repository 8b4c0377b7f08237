package netquic

import (
	"sync/atomic"
	"time"
)

// PeerMetrics are the statistics of Peers. Counters start at StartPeers.
type PeerMetrics struct {
	Connected int // peers that this node can currently send to
	Incoming  int // peers that can currently send to this node

	Dials        uint64 // connections attempted
	DialFailures uint64

	Sent    map[string]uint64 // messages accepted by Send, by class
	Dropped map[string]uint64 // messages dropped by Send, by class
	Lost    uint64            // accepted messages still unsent when their connection closed

	Received                  uint64 // messages
	BytesIn, BytesOut         uint64 // of frames
	DatagramsIn, DatagramsOut uint64 // gossip messages carried as datagrams

	// Closed counts the closed connections on which peers sent, by cause, like Metrics.Closed.
	Closed map[string]uint64
}

type peerCounters struct {
	dials, dialFailures       atomic.Uint64
	sent, dropped             [classCount]atomic.Uint64
	lost, received            atomic.Uint64
	bytesIn, bytesOut         atomic.Uint64
	datagramsIn, datagramsOut atomic.Uint64
	closed                    closeCounts
}

// Metrics returns the current statistics.
func (p *Peers) Metrics() PeerMetrics {
	c := &p.counters
	m := PeerMetrics{
		Dials:        c.dials.Load(),
		DialFailures: c.dialFailures.Load(),
		Sent:         make(map[string]uint64, classCount),
		Dropped:      make(map[string]uint64, classCount),
		Lost:         c.lost.Load(),
		Received:     c.received.Load(),
		BytesIn:      c.bytesIn.Load(),
		BytesOut:     c.bytesOut.Load(),
		DatagramsIn:  c.datagramsIn.Load(),
		DatagramsOut: c.datagramsOut.Load(),
		Closed:       c.closed.byName(),
	}

	for i := range classCount {
		m.Sent[Class(i).String()] = c.sent[i].Load()
		m.Dropped[Class(i).String()] = c.dropped[i].Load()
	}

	for _, pr := range p.list.Load().byName {
		if pr.current.Load() != nil {
			m.Connected++
		}
	}

	p.mu.Lock()
	m.Incoming = len(p.incoming)
	p.mu.Unlock()
	return m
}

// PeerStatus is the state of the connection to one peer.
type PeerStatus struct {
	Name        string
	Addr        string // from the peer list, or the source address if the peer has dialed
	Connected   bool
	Since       time.Time     // time of the last state change or connection attempt
	Err         error         // why there is no connection; nil before the first attempt has ended
	RTT         time.Duration // as estimated by QUIC
	QueuedBytes int           // Request and Bulk together
}

// Status returns the state of all peers, in the order of their names.
func (p *Peers) Status() []PeerStatus {
	list := p.list.Load()
	all := make([]PeerStatus, 0, len(list.names))
	for _, name := range list.names {
		pr := list.byName[name]
		pr.mu.Lock()
		st := PeerStatus{Name: name, Addr: pr.addr, Since: pr.since, Err: pr.err}
		pr.mu.Unlock()

		if l := pr.current.Load(); l != nil {
			st.Connected = true
			if c := l.receiver; !c.isDialed {
				st.Addr = c.remoteAddr()
			}
			st.RTT = l.qc.ConnectionStats().SmoothedRTT
			for _, w := range l.streams {
				st.QueuedBytes += w.queued()
			}
		}
		all = append(all, st)
	}

	return all
}
