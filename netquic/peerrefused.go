package netquic

import (
	"crypto/tls"
	"errors"
	"net"
	"sync"
)

// refusals records the rejections that have been reported to the handler, to suppress duplicates
// when a rejected node keeps redialing. The set stays small, because names come only from
// certificates that the CA has signed and from the peer list.
type refusals struct {
	mu       sync.Mutex
	reported map[refusal]struct{}
}

// refusal is one kind of failure to connect with the named node.
type refusal struct {
	name   string
	byPeer bool      // the peer rejected this node's certificate
	noHost bool      // the peer's host name could not be resolved
	fault  CertFault // used if neither byPeer nor noHost is set
}

// first records x and reports whether it is new.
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

// forget clears the records of a peer, so that its next rejection is reported again.
func (r *refusals) forget(name string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for x := range r.reported {
		if x.name == name {
			delete(r.reported, x)
		}
	}
}

// refuse notifies the handler that this node has rejected a certificate, if err is a *CertError.
func (p *Peers) refuse(name string, err error) {
	fault, ok := errors.AsType[*CertError](err)
	if ok && p.refusals.first(refusal{name: name, fault: fault.Fault}) {
		p.handler.PeerRefused(name, false, err)
	}
}

// refuseCaller is like refuse, for the dialer of an incoming connection.
func (p *Peers) refuseCaller(cs tls.ConnectionState, err error) {
	name := ""
	fault, ok := errors.AsType[*CertError](err)
	if ok && (fault.Fault == CertExpired || fault.Fault == CertUnknownName) {
		// The CA has signed this name. With any other fault, the name could be forged.
		name = callerName(cs)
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

// dialFailed notifies the handler if a dial failed because either side rejected the other or the
// host name could not be resolved.
func (p *Peers) dialFailed(name string, err error) {
	p.reportRejection(name, err)
	if _, unknown := errors.AsType[*net.DNSError](err); unknown {
		w, ok := p.handler.(HostWatcher)
		if ok && p.refusals.first(refusal{name: name, noHost: true}) {
			w.PeerHostUnknown(name, err)
		}
		return
	}
	if !errors.Is(err, ErrCertRefused) {
		p.refuse(name, err)
	} else if p.refusals.first(refusal{name: name, byPeer: true}) {
		p.handler.PeerRefused(name, true, err)
	}
}
