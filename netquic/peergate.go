package netquic

import (
	"encoding/base32"
	"errors"
	"strings"
)

// PeerGate is a PeerHandler that decides which process may connect under the name of a peer. A
// certificate cannot decide that, because a copy of a node has the same one. A rejected connection
// delivers no message and leaves the peer's existing connection open.
type PeerGate interface {
	PeerHandler
	// PeerClaim returns what this node states about itself when it connects: at most 39 bytes,
	// sent without encryption.
	PeerClaim() []byte
	// AdmitPeer returns "" to admit a connection from addr, or the reason for rejecting it. The
	// claim is nil if the caller sent none. If the peer already has an open connection from
	// another address, rival is that address. The caller may be a non-member (see
	// WatchesStrangers); it is then rejected whatever the result.
	//
	// AdmitPeer is also called for a node that this one has dialed, after that node has admitted
	// this one, if it will send on the same connection. addr is then its address in the peer list.
	AdmitPeer(name, addr, rival string, claim []byte) (rejection string)
	// PeerRejected reports each attempt to connect that a peer has rejected, with its reason.
	PeerRejected(name, rejection string)
	// WatchesStrangers reports whether nodes that are not peers may complete the handshake, so
	// that AdmitPeer learns of them after they have proved their identity.
	WatchesStrangers() bool
}

// For PeerProtocol, the claim travels in the TLS server name, as CLAIM.kvd. Versions without claims
// send "kvd" and ignore the name that they receive, so both kinds of node work together.
const plainServerName = "kvd"

var claimEncoding = base32.StdEncoding.WithPadding(base32.NoPadding)

// claim returns what this node states about itself, or nil.
func (p *Peers) claim() []byte {
	if gate, ok := p.handler.(PeerGate); ok {
		return gate.PeerClaim()
	}
	return nil
}

// serverName returns the TLS server name for a connection to a peer.
func (p *Peers) serverName() string {
	claim := p.claim()
	if len(claim) == 0 {
		return plainServerName
	}
	return claimEncoding.EncodeToString(claim) + "." + plainServerName
}

// claimIn returns the claim in a TLS server name, or nil.
func claimIn(serverName string) []byte {
	_, serverName = cutCaller(serverName)
	label, ok := strings.CutSuffix(serverName, "."+plainServerName)
	claim, err := claimEncoding.DecodeString(label)
	if !ok || err != nil {
		return nil
	}
	return claim
}

// rejection returns the PeerGate's reason for rejecting the connection, or "" to admit it.
func (c *peerConn) rejection(claim []byte) string {
	gate, ok := c.peers.handler.(PeerGate)
	if !ok {
		return ""
	}
	addr := c.remoteAddr()
	if c.isDialed {
		addr = c.peer.addr
	}
	rival := c.rival()
	if c.peer != nil {
		// While a peer is up, the gate may assume that a caller without a rival is that peer.
		c.peer.awaitPeerDown(c.qc.Context())
	}
	return gate.AdmitPeer(c.name, addr, rival, claim)
}

// watchesNonMember reports whether the handshake may continue although verification failed with
// err. See PeerGate.WatchesStrangers.
func (p *Peers) watchesNonMember(err error) bool {
	fault, ok := errors.AsType[*CertError](err)
	gate, isGate := p.handler.(PeerGate)
	return ok && fault.Fault == CertUnknownName && isGate && gate.WatchesStrangers()
}

// reportRejection calls PeerRejected if a dial failed because the remote PeerGate rejected it. A
// rejection by a caller is not reported, because the caller may belong to a copy of the cluster.
func (p *Peers) reportRejection(name string, err error) {
	closed, ok := errors.AsType[*CloseError](err)
	gate, isGate := p.handler.(PeerGate)
	if ok && isGate && closed.Remote && closed.Reason == ReasonRemoved &&
		closed.Detail != ReasonRemoved.String() {
		gate.PeerRejected(name, closed.Detail)
	}
}
