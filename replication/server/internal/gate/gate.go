package gate

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/wire"
)

// nativeProtocol is the name of the native protocol in the audit log and in the counts of failed
// logins.
const nativeProtocol = "native"

// Gate is the netquic.Authenticator of one node. It is immutable.
type Gate struct {
	Guard *access.Guard
	// Node executes the requests that are allowed.
	Node netquic.Handler
	// OperatorToken proves access to the node's data directory. It may be empty.
	OperatorToken string
	// Unprotected says whom the node serves while authentication is disabled.
	Unprotected Audience
}

// Audience is a set of clients. Each includes the operator and the nodes of the cluster.
type Audience uint8

// The audiences, from the smallest to the largest. CertificateHolders are the clients that have
// presented a verified certificate.
const (
	OperatorOnly Audience = iota
	CertificateHolders
	Everyone
)

var errUsersOnly = fmt.Errorf("%w: authentication is disabled, and this node does not accept "+
	"tokens or anonymous clients from the network without it; run kvd auth enable on the node's "+
	"machine", access.ErrUnauthenticated)

// Login implements netquic.Authenticator. It refuses a connection only for an invalid token. Other
// callers that are not authenticated get an error for each request instead, because a client
// that sends no token would otherwise keep reconnecting until its deadline.
func (g *Gate) Login(from netquic.Credentials) (netquic.Handler, error) {
	who := access.Credentials{Token: from.Token, Certificate: from.Name,
		Node: from.Role == netquic.RoleNode}
	if from.Token != "" &&
		subtle.ConstantTimeCompare([]byte(from.Token), []byte(g.OperatorToken)) == 1 {
		who = access.Credentials{Operator: true}
	}

	session, err := g.Guard.Login(nativeProtocol, from.Addr, who)
	// ErrStale means that this node lacks the current users, so the token may well be valid.
	refusal, isRefused := errors.AsType[*access.LoginError](err)
	if isRefused && who.Token != "" && !errors.Is(err, access.ErrStale) {
		return nil, &netquic.LoginError{Message: err.Error(), Delay: refusal.Delay}
	}

	c := &conn{guard: g.Guard, session: session, node: g.Node}
	lacksCertificate := g.Unprotected == CertificateHolders && who.Certificate == ""
	isOutsideAudience := g.Unprotected == OperatorOnly || lacksCertificate
	c.isUsersOnly = !who.Operator && !who.Node && isOutsideAudience
	// An administrative change is authorized again when it commits, for which it carries the
	// caller's identity; see access.Caller. Nodes and the operator need none.
	if who.Token != "" {
		c.caller = &access.Caller{Token: access.HashToken(who.Token), UsersOnly: c.isUsersOnly}
	} else if !who.Operator && !who.Node {
		c.caller = &access.Caller{Certificate: who.Certificate, UsersOnly: c.isUsersOnly}
	}

	c.deferrer, _ = g.Node.(netquic.Deferrer)
	c.starter, _ = g.Node.(netquic.Starter)
	return c, nil
}

// TryCall declines every request. The transport uses the handler that Login returns.
func (*Gate) TryCall(_, dst []byte) ([]byte, bool) { return dst, false }

// Call refuses every request. The transport uses the handler that Login returns.
func (*Gate) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	return refuse(dst, access.ErrUnauthenticated), nil
}

// IsAnonymous implements netquic.Anonymous for the connections that have not logged in.
func (g *Gate) IsAnonymous() bool { return g.Guard.Enabled() || g.Unprotected == OperatorOnly }

// conn is the handler of one connection. It is immutable.
type conn struct {
	guard   *access.Guard
	session *access.Session
	caller  *access.Caller // is added to administrative changes
	// isUsersOnly means that the caller has access only through a user account. Such a caller must
	// not gain full access when authentication is disabled.
	isUsersOnly bool

	node     netquic.Handler
	deferrer netquic.Deferrer // node, if it implements the interface
	starter  netquic.Starter  // likewise
}

// allow applies the check of a rule to a request. Each kind of request has a rule; see rules.go.
func (c *conn) allow(check check, req []byte) error {
	for {
		policy := c.guard.Policy()
		if c.isUsersOnly && !policy.Enabled() {
			return errUsersOnly
		}
		err := check(c.session, req)
		// A session allows everything while authentication is disabled, so a check that overlaps
		// with a change of the policy is repeated.
		if !c.isUsersOnly || c.guard.Policy() == policy {
			return err
		}
	}
}

// IsAnonymous implements netquic.Anonymous. While the node lacks the current users it returns
// false, so that users keep their connections.
func (c *conn) IsAnonymous() bool {
	return errors.Is(c.allow(anyUser, nil), access.ErrUnauthenticated)
}

// TryCall checks a data request. The transport offers every request to TryCall first, so TryDefer
// and Start receive only data requests that have passed this check.
func (c *conn) TryCall(req, dst []byte) ([]byte, bool) {
	r := ruleOf(req)
	if !r.isData {
		return dst, false
	}
	if r.mayWrite {
		defer c.guard.Admit().End()
	}
	if err := c.allow(r.check, req); err != nil {
		return c.deny(dst, err), true
	}
	return c.node.TryCall(req, dst)
}

// TryDefer, Settle, Starts and Start pass data requests to the node's fast paths, if it has them.
// TryCall has checked their rights.
func (c *conn) TryDefer(req, dst []byte) ([]byte, byte, bool) {
	if c.deferrer == nil || !ruleOf(req).isData {
		return dst, 0, false
	}
	admission, err := c.admit(req)
	if err != nil {
		return dst, 0, false // Call refuses it
	}
	defer admission.End()
	return c.deferrer.TryDefer(req, dst)
}

func (c *conn) Settle(tags []byte, arrived []time.Time) []byte {
	return c.deferrer.Settle(tags, arrived)
}

func (c *conn) Starts(req []byte) bool {
	return c.starter != nil && ruleOf(req).isData && c.starter.Starts(req)
}

func (c *conn) Start(reqs [][]byte, deadlines []time.Time, callbacks []func(resp []byte)) {
	if !c.guard.Enabled() {
		c.starter.Start(reqs, deadlines, callbacks)
		return
	}

	reqs, deadlines = slices.Clone(reqs), slices.Clone(deadlines)
	admitted := make([]func([]byte), 0, len(callbacks))
	for i, respond := range callbacks {
		admission, err := c.admit(reqs[i])
		if err != nil {
			respond(c.deny(nil, err))
			continue
		}
		reqs[len(admitted)], deadlines[len(admitted)] = reqs[i], deadlines[i]
		admitted = append(admitted, func(resp []byte) {
			admission.End()
			respond(resp)
		})
	}
	if n := len(admitted); n > 0 {
		c.starter.Start(reqs[:n], deadlines[:n], admitted)
	}
}

// admit admits a data request that may write. The users may have changed since TryCall, so it
// repeats the check.
func (c *conn) admit(req []byte) (access.Admission, error) {
	r := ruleOf(req)
	if !r.mayWrite || !c.guard.Enabled() {
		return access.Admission{}, nil
	}
	admission := c.guard.Admit()
	if err := c.allow(r.check, req); err != nil {
		admission.End()
		return access.Admission{}, err
	}
	return admission, nil
}

// Call checks and serves any request. It checks a data request again, because the request may have
// waited for a worker since TryCall.
func (c *conn) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	r := ruleOf(req)
	if r.mayWrite {
		defer c.guard.Admit().End()
	}
	switch {
	case r.serve != nil:
		return r.serve(c, ctx, req, dst)
	case r.check == nil:
		return refuse(dst, fmt.Errorf("%w: the request kind %s has no access rule",
			access.ErrDenied, wire.Kind(req[0]))), nil
	}
	if err := c.allow(r.check, req); err != nil {
		return c.deny(dst, err), nil
	}
	return c.node.Call(ctx, req, dst)
}

// refuse appends the response to a request that was not executed, and so has written nothing.
func refuse(dst []byte, err error) []byte { return wire.AppendOpError(dst, err) }

// deny counts and refuses a request that has failed its check.
func (c *conn) deny(dst []byte, err error) []byte {
	c.guard.CountDenied(nativeProtocol, err)
	return refuse(dst, err)
}

// serveUnknown rejects a request of a kind that this version does not have. Clients recognize an
// older node by that error.
func (c *conn) serveUnknown(ctx context.Context, req, dst []byte) ([]byte, error) {
	if err := c.allow(anyUser, req); err != nil {
		return c.deny(dst, err), nil
	}
	if !c.guard.Enabled() {
		return c.node.Call(ctx, req, dst) // which also counts it as malformed
	}
	unknown := &wire.MessageError{Reason: "unknown kind"} // wire value
	if len(req) > 0 {
		unknown.Kind = wire.Kind(req[0])
	}
	return refuse(dst, unknown), nil
}

// serveInvoke refuses every client, also while authentication is disabled. The partition leader
// trusts the payload of a KindInvoke to have been authorized by the node that sent it.
func (c *conn) serveInvoke(_ context.Context, req, dst []byte) ([]byte, error) {
	if err := c.allow(anyUser, req); err != nil {
		return c.deny(dst, err), nil
	}
	return refuse(dst, &wire.MessageError{Kind: wire.KindInvoke,
		Reason: "only nodes may send this request"}), nil
}

// serveAwait serves a watcher that waits for changes. The response has no data, so a user whose
// rights are revoked meanwhile learns nothing, and the next request is denied.
func (c *conn) serveAwait(ctx context.Context, req, dst []byte) ([]byte, error) {
	if err := c.allow(checkOp, req); err != nil {
		return c.deny(dst, err), nil
	}
	netquic.MarkIdle(ctx)
	return c.node.Call(ctx, req, dst)
}

// serveSnapshot tells the node whose request it is, because a snapshot belongs to one user.
func (c *conn) serveSnapshot(ctx context.Context, req, dst []byte) ([]byte, error) {
	if err := c.allow(checkSnapshot, req); err != nil {
		return c.deny(dst, err), nil
	}
	return c.node.Call(access.WithUser(ctx, c.User()), req, dst)
}

// servePing serves any caller.
func (c *conn) servePing(ctx context.Context, req, dst []byte) ([]byte, error) {
	return c.node.Call(ctx, req, dst)
}
