package netquic

import (
	"crypto/tls"
	"errors"
	"net"
	"sync"
)

// refusals are those that the handler has been told of: whoever is refused dials again and again.
// Names come from certificates of the authority or from the peers, so there are not many.
type refusals struct {
	mu       sync.Mutex
	reported map[refusal]struct{}
}

type refusal struct {
	name   string
	byPeer bool
	noHost bool      // nobody knows its host
	fault  CertFault // of neither
}

// first notes a refusal and reports whether it was not told yet.
func (r *refusals) first(x refusal) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if _, told := r.reported[x]; told {
		return false
	}
	if r.reported == nil {
		r.reported = map[refusal]struct{}{}
	}
	r.reported[x] = struct{}{}
	return true
}

// forget has the next refusal of a peer told again.
func (r *refusals) forget(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for x := range r.reported {
		if x.name == name {
			delete(r.reported, x)
		}
	}
}

// refuse tells the handler of a certificate that this node has refused.
func (p *Peers) refuse(name string, err error) {
	fault, ok := errors.AsType[*CertError](err)
	if ok && p.refusals.first(refusal{name: name, fault: fault.Fault}) {
		p.h.PeerRefused(name, false, err)
	}
}

// refuseCaller tells of one who has called.
func (p *Peers) refuseCaller(cs tls.ConnectionState, err error) {
	name := ""
	fault, ok := errors.AsType[*CertError](err)
	if ok && (fault.Fault == CertExpired || fault.Fault == CertUnknownName) {
		// The authority has signed the name; with other faults it could be made up.
		_, name, _ = memberOf(cs.PeerCertificates[0])
	}
	p.refuse(name, err)
}

// HostWatcher is an optional interface of a PeerHandler. It is notified of peers whose host name
// cannot be resolved, because they have not started yet or their address is wrong.
type HostWatcher interface {
	// PeerHostUnknown is called once, and not again until the peer has been connected. Connection
	// attempts continue.
	PeerHostUnknown(name string, err error)
}

// dialFailed tells of an attempt to connect to a peer that one of the two has refused, or for which
// there was no address.
func (p *Peers) dialFailed(name string, err error) {
	p.reportRejection(name, err)
	if _, unknown := errors.AsType[*net.DNSError](err); unknown {
		w, ok := p.h.(HostWatcher)
		if ok && p.refusals.first(refusal{name: name, noHost: true}) {
			w.PeerHostUnknown(name, err)
		}
		return
	}
	if !errors.Is(err, ErrCertRefused) {
		p.refuse(name, err)
	} else if p.refusals.first(refusal{name: name, byPeer: true}) {
		p.h.PeerRefused(name, true, err)
	}
}
