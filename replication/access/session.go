package access

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
)

var (
	errNoCredentials = fmt.Errorf("%w: send the token or the certificate of a user",
		ErrUnauthenticated)
	// errInvalidToken does not tell an unknown user from a wrong token.
	errInvalidToken = fmt.Errorf("%w: the token is wrong, has been replaced, or its user has "+
		"been removed", ErrUnauthenticated)
	errBadToken = fmt.Errorf("%w: %w", ErrUnauthenticated, errMalformedToken)
)

// Session decides the requests of one caller. It is safe for concurrent use. A nil Session allows
// everything.
//
// The Allow methods return nil, or an error that matches ErrUnauthenticated or ErrDenied. They do
// not allocate when they return nil, except once after each change of the Policy.
type Session struct {
	guard          *Guard
	protocol, addr string
	credentials    Credentials // without the token
	token          TokenHash   // zero if none was presented
	isMalformed    bool        // the token cannot be valid

	last atomic.Pointer[identity]
}

// identity is the immutable result of checking a session's credentials against one Policy.
type identity struct {
	policy   *Policy
	name     string
	user     *user // nil for anonymous callers, nodes and the operator
	allowAll bool
	err      error // why the caller is not authenticated; nil if the Policy is not enabled
	end      int64 // in Unix milliseconds, when the token expires; 0 means never
}

func newSession(g *Guard, protocol, addr string, c Credentials) *Session {
	s := &Session{guard: g, protocol: protocol, addr: addr, credentials: c}
	if c.Token != "" {
		s.credentials.Token = ""
		s.isMalformed = CheckToken(c.Token) != nil
		if !s.isMalformed {
			s.token = HashToken(c.Token)
		}
	}
	return s
}

// identify returns the caller's identity under the current Policy.
func (s *Session) identify() *identity {
	id := s.last.Load()
	p := s.guard.policy.Load()
	if id != nil && id.policy == p {
		// The cached identity holds until the Policy changes or the token expires.
		if id.end == 0 || s.guard.now().UnixMilli() < id.end {
			return id
		}
	}

	next := s.authenticate(p, s.guard.now)
	if next.name == "" && id != nil {
		next.name = id.name // the audit log still names a user who has been removed
	}
	if next.name == "" {
		next.name = s.credentials.Certificate
	}
	// An administrator may do everything, and so may every caller while the Policy is not enabled.
	if (next.user != nil && next.user.isAdmin) || !p.enabled {
		next.allowAll = true
		next.err = nil
	}

	next.policy = p
	s.last.Store(&next)
	return &next
}

// authenticate returns what the session's credentials prove under p, whether or not p is enabled.
// A token takes precedence over the other credentials. Nodes and the operator, a caller who has
// proved access to the data directory, do not depend on the users. They are therefore recognized
// even if p is stalePolicy, which replaces a Policy that is known to be outdated.
func (s *Session) authenticate(p *Policy, now func() time.Time) identity {
	c := &s.credentials
	hasToken := s.isMalformed || !s.token.IsZero()
	switch {
	case c.Operator && !hasToken:
		return identity{name: "(operator)", allowAll: true}
	case c.Node && !hasToken:
		return identity{name: "node:" + c.Certificate, allowAll: true}
	case p == stalePolicy:
		return identity{err: ErrStale}
	case s.isMalformed:
		return identity{err: errBadToken}
	case hasToken:
		// The time of this lookup depends only on the hash, which reveals nothing about a token.
		u := p.tokens[s.token]
		switch {
		case u == nil || (c.User != "" && c.User != u.name):
			// The token is unknown, or belongs to another user than the one that was named.
		case s.token == u.token:
			return identity{name: u.name, user: u}
		case now().UnixMilli() < u.previousEnd: // the user's previous token, which is still valid
			return identity{name: u.name, user: u, end: u.previousEnd}
		}
		return identity{err: errInvalidToken}
	case c.User != "" && c.User != c.Certificate:
		return identity{err: errInvalidToken}
	case c.Certificate == "":
		return identity{err: errNoCredentials}
	}

	if u := p.named(c.Certificate); u != nil {
		return identity{name: u.name, user: u}
	}
	return identity{err: fmt.Errorf("%w: no user has the name %.80q of the client certificate; "+
		"send a token, or ask an administrator to add the user", ErrUnauthenticated, c.Certificate)}
}

// Allow checks that the caller has all rights in r on key.
func (s *Session) Allow(r Right, key []byte) error {
	if s == nil {
		return nil
	}
	id := s.identify()
	if id.allowAll || id.err != nil || id.user.grants.allow(r, key) {
		return id.err
	}
	return deniedKey(id.name, r, key)
}

func deniedKey(name string, r Right, key []byte) error {
	return fmt.Errorf("%w: user %q has no %s access to the key %s", ErrDenied, name, r, quote(key))
}

// AllowRange checks that the caller has all rights in r on every possible key in [lower, upper). An
// empty bound means unbounded.
func (s *Session) AllowRange(r Right, lower, upper []byte) error {
	if s == nil {
		return nil
	}
	id := s.identify()
	if id.allowAll || id.err != nil || id.user.grants.allowRange(r, lower, upper) {
		return id.err
	}
	return fmt.Errorf("%w: user %q has no %s access to the whole range; limit the request to a "+
		"prefix that has been granted", ErrDenied, id.name, r)
}

// AllowAdmin checks that the caller is an administrator.
func (s *Session) AllowAdmin() error {
	if s == nil {
		return nil
	}
	id := s.identify()
	if id.allowAll || id.err != nil {
		return id.err
	}
	return deniedAdmin(id.name)
}

func deniedAdmin(name string) error {
	return fmt.Errorf("%w: user %q is not an administrator", ErrDenied, name)
}

// AllowsAll reports whether AllowAdmin would return nil. Unlike AllowAdmin, it does not allocate an
// error for a caller who is denied.
func (s *Session) AllowsAll() bool { return s == nil || s.identify().allowAll }

// AllowUser checks that the caller is authenticated.
func (s *Session) AllowUser() error {
	if s == nil {
		return nil
	}
	return s.identify().err
}

// quote copies the key, so that the argument of Allow does not escape to the heap.
func quote(key []byte) string {
	const limit = 80
	if len(key) > limit {
		return fmt.Sprintf("%q...", string(key[:limit]))
	}
	return fmt.Sprintf("%q", string(key))
}

// Name identifies the caller in logs: a user name, the name in a certificate, "node:" and a node's
// name, "(operator)", or "" for an anonymous caller. It does not imply that the caller is
// authenticated.
func (s *Session) Name() string {
	if s == nil {
		return ""
	}
	return s.identify().name
}

// Identity describes a caller to itself.
type Identity struct {
	Name string `json:"name,omitempty"` // as Session.Name
	// Authenticated and Admin say what the credentials prove, even if the Policy is not enabled.
	// A client can therefore test its credentials before they are required.
	Authenticated bool    `json:"authenticated"`
	Admin         bool    `json:"admin"`
	Grants        []Grant `json:"grants,omitempty"`
}

// Identity describes the caller.
func (s *Session) Identity() Identity {
	if s == nil {
		return Identity{}
	}
	id := s.authenticate(s.guard.policy.Load(), s.guard.now)
	out := Identity{Name: s.Name(), Authenticated: id.err == nil, Admin: id.allowAll}
	if id.user != nil {
		out.Admin = id.user.isAdmin
		out.Grants = id.user.grants.export()
	}
	return out
}

type sessionKey struct{}

// NewContext returns a context that carries s.
func NewContext(ctx context.Context, s *Session) context.Context {
	return context.WithValue(ctx, sessionKey{}, s)
}

// FromContext returns the session of ctx, or nil if it has none. A nil Session allows everything.
func FromContext(ctx context.Context) *Session {
	s, _ := ctx.Value(sessionKey{}).(*Session)
	return s
}
