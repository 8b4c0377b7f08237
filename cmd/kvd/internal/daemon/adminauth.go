package daemon

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/page"
	"kvd/netquic"
	"kvd/replication/access"
)

// This file decides who may use a route of the admin port. Each route has an adminRule:
// forEveryone, forUsers (the web page) or forAdministrators (the pprof profiles); see
// adminroutes.go. The decision depends on the state of the node.
//
// While authentication is enabled, the request logs in with the node's access.Guard, which knows
// the users, and the resulting session decides. While authentication is disabled, the flags of the
// port decide: it admits local callers, all callers with --insecure-any-admin, and none with
// --secure.
//
// The port also listens before the database is open, when the users are still unknown. Callers that
// the flags admit then get a redacted web page, and local ones also get profiles.

// adminProtocol names the admin port in the audit log and in metrics.
const adminProtocol = "admin"

var (
	errRemoteAdmin = errors.New("without users, other machines may use only /livez, /readyz and " +
		"/metrics; forward the port, for example with ssh -L, or run kvd auth enable")
	errUsersOnly = errors.New("a node with --secure serves this path only to users; run kvd " +
		"auth enable")
	errAdminNeedsTLS = errors.New("this path needs credentials; use https:// on the same port")
	errStillOpening  = errors.New("the node is still opening its database, which contains the " +
		"users; retry later")
)

// guarded serves a route to the callers that its rule admits. It also updates the connection's
// slot, whose state determines which connections are closed first at the connection limit; see
// connlimit.State.
func (a *admin) guarded(route adminRoute) http.HandlerFunc {
	if route.rule == forEveryone {
		return func(w http.ResponseWriter, r *http.Request) {
			slot, _ := connlimit.SlotOf(r)
			slot.Touch()
			route.serve(w, r)
		}
	}

	// The origin is checked first, so that another website cannot cause a login prompt.
	return page.Guard(func(w http.ResponseWriter, r *http.Request) {
		session, err := a.login(r)
		r = r.WithContext(access.NewContext(r.Context(), session))
		if err == nil {
			err = a.authorize(route.rule, r)
		}

		isRefused := errors.Is(err, access.ErrDenied) || errors.Is(err, access.ErrUnauthenticated)
		if route.rule == forAdministrators && (err == nil || isRefused) {
			a.auditProfile(session, r, err)
		}

		if err != nil {
			if isRefused { // a session is refused only after the node has opened its database
				a.monitor.node.Load().guard.CountDenied(adminProtocol, err)
			}
			refuse(w, r, err)
			return
		}

		if session == nil && route.rule == forAdministrators {
			ctx, cancel := a.untilAuthEnabled(r.Context())
			defer cancel()
			r = r.WithContext(ctx)
		}

		slot, _ := connlimit.SlotOf(r)
		slot.Set(connlimit.InUse)
		defer slot.Set(connlimit.KeepAlive)
		route.serve(w, r)
	})
}

// untilAuthEnabled returns a context that is canceled soon after the node has opened with
// authentication enabled. It ends a long profile that began before the users were known.
func (a *admin) untilAuthEnabled(ctx context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)
	go func() {
		defer cancel()
		for cli.Sleep(ctx, 20*time.Millisecond) {
			if n := a.monitor.node.Load(); n != nil && n.guard.Enabled() {
				return
			}
		}
	}()
	return ctx, cancel
}

// auditProfile records a request for a profile, and whether it was allowed, in the audit log.
func (a *admin) auditProfile(session *access.Session, r *http.Request, result error) {
	if session == nil { // the node has no guard yet; an empty one accepts every login
		session, _ = access.NewGuard(a.log).Login(adminProtocol, r.RemoteAddr, access.Credentials{})
	}
	session.Audit("profile", result, "path", fmt.Sprintf("%.80s", r.URL.Path))
}

// needsNoCredentials reports whether the node is open and gives the sender of r full access to this
// port, because authentication is disabled.
func (a *admin) needsNoCredentials(r *http.Request) bool {
	n := a.monitor.node.Load()
	if n == nil || n.guard.Enabled() || a.isUsersOnly {
		return false
	}
	return a.admitsAddress(r)
}

// admitsAddress reports whether r comes from an address that may use the whole port while
// authentication is disabled.
func (a *admin) admitsAddress(r *http.Request) bool {
	return a.isOpenToNetwork || page.IsFromLoopback(r)
}

// login returns the session of a request, which is nil until the node is open.
func (a *admin) login(r *http.Request) (*access.Session, error) {
	n := a.monitor.node.Load()
	if n == nil {
		return nil, nil
	}
	if n.guard.Enabled() && r.TLS == nil && !page.IsFromLoopback(r) && n.adminTLS() != nil {
		return nil, errAdminNeedsTLS // a login prompt would make browsers send a token unencrypted
	}

	var c access.Credentials
	if r.TLS != nil {
		role, name := netquic.HolderOf(*r.TLS)
		c.Certificate = name
		c.Node = role == netquic.RoleNode
	}

	scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	if strings.EqualFold(scheme, "Bearer") {
		c.Token = strings.TrimSpace(token)
	} else if user, password, ok := r.BasicAuth(); ok {
		c.Token = password
		if user != frontend.DefaultUser { // the default name is valid with every token
			c.User = user
		}
	}
	return n.guard.Login(adminProtocol, r.RemoteAddr, c)
}

// authorize applies a rule other than forEveryone to the session in the context of r.
func (a *admin) authorize(rule adminRule, r *http.Request) (err error) {
	n := a.monitor.node.Load() // nil while the database, which contains the users, is being opened
	session := access.FromContext(r.Context())

	// A session allows everything while authentication is disabled, so its decision is sufficient
	// only if authentication was enabled both before and after it.
	wasEnabled := n != nil && n.guard.Enabled()
	switch {
	case n == nil && rule == forUsers: // the page shows only the version
	case n == nil && page.IsFromLoopback(r) && r.URL.Path != commandLinePath:
		// The users are unknown, but only a profile can explain why a recovery is slow. It shows
		// stack traces and statistics of a process that has not served any client yet. The command
		// line is excluded, because it has the node's paths and URLs.
	case n == nil, session == nil && wasEnabled: // in the latter case, it has opened since login
		err = errStillOpening
	case rule == forUsers:
		err = session.AllowUser()
	default:
		err = session.AllowAdmin()
	}

	// If authentication was enabled throughout, the session decides alone. Otherwise, the flags of
	// the port must admit r too.
	switch {
	case wasEnabled && n.guard.Enabled(): // the flags do not apply
	case n == nil && (a.isUsersOnly || !a.admitsAddress(r)):
		return errStillOpening
	case a.isUsersOnly:
		return errUsersOnly
	case !a.admitsAddress(r):
		return errRemoteAdmin
	}
	return err
}

// viewer implements page.Options.Viewer: it says what the sender of r may see on the web page. Only
// an administrator gets the page unredacted. Reading keys needs a user's rights or, while
// authentication is disabled, a local caller.
func (a *admin) viewer(r *http.Request) (v page.Viewer, ok bool) {
	if a.authorize(forUsers, r) != nil {
		return v, false
	}

	n := a.monitor.node.Load()
	session := access.FromContext(r.Context())
	if n == nil || session == nil { // the request arrived before the users were known
		return page.Viewer{IsRedacted: true}, n == nil
	}

	v.IsRedacted = session.AllowAdmin() != nil
	if n.guard.Enabled() || page.IsFromLoopback(r) {
		v.MayRead = func(key []byte) bool { return session.Allow(access.Read, key) == nil }
	}
	return v, true
}

// refuse responds to a request that login or authorize has rejected.
func refuse(w http.ResponseWriter, r *http.Request, err error) {
	// A failed login is delayed, which slows down the guessing of credentials.
	if e, ok := errors.AsType[*access.LoginError](err); ok {
		cli.Sleep(r.Context(), e.Delay)
	}
	code := http.StatusForbidden
	switch {
	case errors.Is(err, access.ErrStale), errors.Is(err, errStillOpening):
		code = http.StatusServiceUnavailable
	case errors.Is(err, access.ErrUnauthenticated):
		code = http.StatusUnauthorized
		w.Header().Set("WWW-Authenticate", `Basic realm="kvd", charset="UTF-8"`)
		w.Header().Add("WWW-Authenticate", `Bearer realm="kvd"`)
	}
	http.Error(w, err.Error(), code)
}

// adminTLS returns the TLS configuration of the admin port. It returns nil if n is nil or has no
// certificate.
func (n *servedNode) adminTLS() *tls.Config {
	if n == nil || n.identity == nil {
		return nil
	}
	// The argument false makes a client certificate optional.
	return n.identity.TLSConfig(adminProtocol, n.guard, false)
}
