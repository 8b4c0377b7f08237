package access

import (
	"errors"
	"log/slog"
	"sync/atomic"
	"time"
)

// These errors mean that nothing was done.
var (
	// ErrUnauthenticated means that the caller has no valid credentials.
	ErrUnauthenticated = errors.New("authentication required")
	// ErrDenied means that the caller lacks a right.
	ErrDenied = errors.New("permission denied")
	// ErrStale means that the node cannot check a request, because it has not yet received the
	// cluster's current users, or cannot read those that it has stored. Another node may accept the
	// request. It also matches ErrDenied.
	ErrStale error = staleError{}
)

type staleError struct{}

func (staleError) Error() string {
	return "the node has not yet received the current users, or cannot read them; retry, or use " +
		"another node"
}

func (staleError) Unwrap() error { return ErrDenied }

// Guard enforces the current Policy of one node, writes its audit log and counts its failed logins.
// It is safe for concurrent use. A nil Guard allows everything.
type Guard struct {
	policy atomic.Pointer[Policy] // never nil
	log    *slog.Logger
	now    func() time.Time

	admissions admissions
	failures   failures
	denials    denials
}

// stalePolicy replaces a Policy that is known to be outdated.
var stalePolicy = &Policy{enabled: true}

// NewGuard returns a Guard whose Policy is empty and not enabled. A nil log discards all lines.
func NewGuard(log *slog.Logger) *Guard {
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	g := &Guard{log: log, now: time.Now}
	g.admissions.renew(time.Time{})
	g.policy.Store(new(Policy))
	return g
}

// Enabled reports whether requests need a user.
func (g *Guard) Enabled() bool { return g != nil && g.policy.Load().enabled }

// Policy returns the current Policy. It is never nil. While the Guard is stale, the Policy is
// enabled and has no users.
func (g *Guard) Policy() *Policy {
	if g == nil {
		return new(Policy)
	}
	return g.policy.Load()
}

// SetPolicy makes p the current Policy, also for existing sessions. The node that stores the Policy
// calls it.
func (g *Guard) SetPolicy(p *Policy) {
	if p == nil {
		p = new(Policy)
	}
	if g != nil {
		g.policy.Store(p)
		g.admissions.renew(g.now())
	}
}

// SetStale refuses all callers except nodes and the operator with ErrStale, until the next
// SetPolicy.
func (g *Guard) SetStale() { g.SetPolicy(stalePolicy) }

// Stale reports whether the Guard refuses requests because its Policy is outdated.
func (g *Guard) Stale() bool { return g != nil && g.policy.Load() == stalePolicy }

// Credentials are what a caller has presented. A Token takes precedence over the other fields.
type Credentials struct {
	// User is optional. If it is set, the token or certificate must belong to this user.
	User  string
	Token string
	// Certificate is the name in a client certificate that the server has verified.
	Certificate string
	// Node means that the certificate belongs to a node of the cluster.
	Node bool
	// Operator means that the caller has proved access to the node's data directory.
	Operator bool
}

// LoginError rejects credentials. It matches ErrUnauthenticated, or ErrStale.
type LoginError struct {
	// Delay is how long the server should wait before it responds, without delaying other clients.
	Delay time.Duration
	Err   error
}

func (e *LoginError) Error() string { return e.Err.Error() }
func (e *LoginError) Unwrap() error { return e.Err }

// Login starts a session for a caller at the network address addr. It never blocks. Empty
// credentials give an anonymous session. While the Policy is not enabled, all credentials are
// accepted; they are checked once it is. A nil Guard returns a nil Session, which allows
// everything.
//
// The error is a [*LoginError]. It is returned together with a session that refuses all requests
// for as long as the credentials are invalid.
func (g *Guard) Login(protocol, addr string, c Credentials) (*Session, error) {
	if g == nil {
		return nil, nil
	}

	s := newSession(g, protocol, addr, c)
	id := s.identify()
	switch {
	case id.err == nil || id.err == errNoCredentials || c == Credentials{}:
		return s, nil
	case id.err == ErrStale:
		return s, &LoginError{Err: ErrStale}
	}

	// A claimed name is logged only if it is a user's, because it could be a misplaced secret.
	name := c.Certificate
	if id.policy.named(c.User) != nil {
		name = c.User
	}
	return s, &LoginError{Delay: g.loginFailed(protocol, addr, name, id.err), Err: id.err}
}
