package web

import (
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/access"
)

// login is a caller, with the Authorization header that has authenticated it. It is immutable.
type login struct {
	header string
	caller frontend.Caller
}

// lastLoginKey is the context key of an atomic.Pointer to the last login of a connection. A request
// with the same header reuses that login, which saves hashing the token and allocating a session.
type lastLoginKey struct{}

func withLastLogin(ctx context.Context, _ net.Conn) context.Context {
	return context.WithValue(ctx, lastLoginKey{}, new(atomic.Pointer[login]))
}

// authenticate returns the caller of a request. Only the usage page and the OpenAPI description
// admit an unauthenticated one.
func (d *Server) authenticate(w http.ResponseWriter, r *http.Request) (*frontend.Caller, error) {
	header := r.Header.Get("Authorization")
	last, _ := r.Context().Value(lastLoginKey{}).(*atomic.Pointer[login])
	if last != nil {
		l := last.Load()
		if l != nil && subtle.ConstantTimeCompare([]byte(l.header), []byte(header)) == 1 &&
			l.caller.Allow(frontend.User) == nil {
			return &l.caller, nil
		}
	}

	l := &login{header, d.o.Auth.NewCaller("http", d.o.Token, r.RemoteAddr, r.TLS)}
	if r.URL.Path == pathOfPage || r.URL.Path == pathOfOpenAPI {
		return &l.caller, nil
	}

	if user, secret, ok := credentialsOf(r); ok && l.caller.Expects(user, secret) {
		if delay, err := l.caller.LogIn(user, secret); err != nil {
			d.delayRefusal(w, r, delay)
			return nil, err
		}
	}

	if err := l.caller.Allow(frontend.User); err != nil {
		return nil, err
	}

	if last != nil {
		last.Store(l)
	}
	return &l.caller, nil
}

// credentialsOf parses a bearer token or Basic authentication.
func credentialsOf(r *http.Request) (user, secret string, ok bool) {
	scheme, token, _ := strings.Cut(r.Header.Get("Authorization"), " ")
	if strings.EqualFold(scheme, "Bearer") {
		return "", strings.TrimSpace(token), true
	}
	return r.BasicAuth()
}

// delayRefusal slows down a client after a failed login. The client keeps its connection meanwhile,
// so beyond maxDelayed it is disconnected instead, which leaves connections for other clients.
func (d *Server) delayRefusal(w http.ResponseWriter, r *http.Request, delay time.Duration) {
	defer d.delayed.Add(-1)
	if d.delayed.Add(1) > maxDelayed {
		w.Header().Set("Connection", "close")
		return
	}
	select {
	case <-time.After(delay):
	case <-r.Context().Done():
	}
}

func isDenial(err error) bool {
	return errors.Is(err, access.ErrUnauthenticated) || errors.Is(err, access.ErrDenied)
}

// challenge tells a client that is not authenticated how to log in. It returns other errors
// unchanged.
func (d *Server) challenge(w http.ResponseWriter, err error) error {
	if !errors.Is(err, access.ErrUnauthenticated) {
		return err
	}
	w.Header().Set("WWW-Authenticate", `Bearer realm="kvd"`)
	switch {
	case d.o.Auth.Guard.Enabled():
		w.Header().Add("WWW-Authenticate", `Basic realm="kvd", charset="UTF-8"`)
		return fmt.Errorf("%w (a token goes in the header 'Authorization: Bearer TOKEN')", err)
	case d.o.Token == "":
		return fmt.Errorf("%w: send a client certificate; tokens need 'kvd auth enable'", err)
	}
	return refuse(http.StatusUnauthorized, "missing or invalid token: send the node's token in "+
		"the header 'Authorization: Bearer TOKEN'")
}
