package netquic

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// A client logs in once per connection, with the first frame that it sends. That frame is the
// greeting (see session.greet), whose body is then loginPrefix and the token. A greeting is a
// request with a timeout of zero (frame.millis), which no server executes. A server of a version
// without logins therefore ignores the token, and responds as to any other greeting.
const loginPrefix = "\x00login\x00" // wire value

const (
	// maxTokenBytes limits the size of a token.
	maxTokenBytes = 512
	// maxLoginDelay limits LoginError.Delay, so that the client receives the refusal before its
	// greeting times out.
	maxLoginDelay = handshakeTimeout / 2
)

// Credentials describe the client of a connection.
type Credentials struct {
	Addr string // the client's host:port
	// Role and Name are those of the client's certificate, which the server has verified. They are
	// empty if the client presented none.
	Role Role
	Name string
	// Token is the client's Options.Token. The server has not validated it.
	Token string
}

// Authenticator is a Handler that serves each connection with a Handler of its own. The server
// calls only Login, and none of the Authenticator's other methods.
type Authenticator interface {
	Handler
	// Login is called once per connection, before its first request. It returns the Handler of
	// that connection, which may be a [Deferrer] or a [Starter]. If Login returns an error, the
	// server closes the connection without executing any request, and the client receives the
	// error's text as a [*LoginError]. Login is called concurrently, and must not block.
	Login(c Credentials) (Handler, error)
}

// Anonymous is an optional interface of the Handler of a connection. An [Authenticator] may
// implement it too, and its result then applies to the connections that have not logged in yet.
// The server limits what anonymous clients can hold, so that they cannot exhaust its connections or
// its memory.
type Anonymous interface {
	// IsAnonymous reports whether the client lacks credentials that it needs. The result may change
	// at any time. IsAnonymous is called concurrently, and must not block.
	IsAnonymous() bool
}

// The limits of anonymous clients.
const (
	anonymousShare           = 4 // together they keep at most MaxConnections/anonymousShare
	maxAnonymousCalls        = 16
	maxAnonymousPartialBytes = 64 << 10 // of an incomplete frame
)

// LoginError means that the server rejected the credentials of a connection. No request was
// executed on that connection.
type LoginError struct {
	Message string
	// Delay is how long the server waits before it closes the connection, up to 2.5 s. Other
	// connections are not affected. It is not sent to the client.
	Delay time.Duration
}

func (e *LoginError) Error() string { return "login failed: " + e.Message }

// Unauthenticated lets packages that do not import netquic recognize the error.
func (e *LoginError) Unauthenticated() bool { return true }

// ReadToken reads a file that contains one token, and ignores white space around it. The file must
// have the permissions that [ReadPrivate] requires.
func ReadToken(path string) (string, error) {
	b, err := ReadSecret(path)
	if err != nil {
		return "", err
	}
	token := strings.TrimSpace(string(b))
	if token == "" {
		return "", &IdentityError{path, "the token file is empty"}
	}
	if err := CheckToken(token); err != nil {
		return "", &IdentityError{path, err.Error()}
	}
	return token, nil
}

// CheckToken returns an error if token cannot be valid on any server. The error does not quote it.
func CheckToken(token string) error {
	if len(token) > maxTokenBytes {
		return fmt.Errorf("the token has %d bytes, and the limit is %d", len(token), maxTokenBytes)
	}
	if strings.ContainsFunc(token, func(r rune) bool { return r <= ' ' || r > '~' }) {
		return errors.New("a token must be a single word of printable ASCII characters")
	}
	return nil
}

// greeting returns the body of the first request on a connection.
func greeting(token string) []byte {
	if token == "" {
		return nil
	}
	return []byte(loginPrefix + token)
}

// tokenOf returns the token in f, and whether f is a greeting that has one. It cuts an oversized
// token to one byte above the limit, so that the token stays invalid but uses little memory.
func tokenOf(f frame) (token string, ok bool) {
	if f.millis != 0 {
		return "", false
	}
	b, ok := bytes.CutPrefix(f.body, []byte(loginPrefix))
	if !ok {
		return "", false
	}
	return string(b[:min(len(b), maxTokenBytes+1)]), true
}

// handlers is a Handler with its optional interfaces, which are nil unless it implements them.
type handlers struct {
	handler   Handler
	deferrer  Deferrer
	starter   Starter
	anonymous Anonymous
	weigher   Weigher
}

func handlersOf(h Handler) handlers {
	deferrer, _ := h.(Deferrer)
	starter, _ := h.(Starter)
	anonymous, _ := h.(Anonymous)
	weigher, _ := h.(Weigher)
	return handlers{h, deferrer, starter, anonymous, weigher}
}

// login calls serverConn.login with the first frame of the stream, and ignores all later frames.
func (stream *serverStream) login(f frame) (err error) {
	if !stream.loggedIn {
		err = stream.conn.login(f)
		stream.loggedIn = err == nil
	}
	return err
}

// login selects the handlers of the connection, given the first frame of one of its streams. Only
// the first call has an effect, so a connection never changes its identity. login returns the same
// error to all callers, and the connection is then about to be closed.
func (c *serverConn) login(first frame) error {
	c.loginOnce.Do(func() {
		a, ok := c.server.handler.(Authenticator)
		if !ok {
			c.handlers = c.server.handlers
			return
		}

		who := Credentials{Addr: c.qc.RemoteAddr().String()}
		who.Token, _ = tokenOf(first)
		who.Role, who.Name = HolderOf(c.qc.ConnectionState().TLS) // verified in the handshake
		h, err := a.Login(who)
		c.handlers = handlersOf(h)
		c.loginErr = err
		if c.weigher != nil {
			c.user = c.weigher.User()
			c.account.SetUser(c.user)
		}
		c.hasLogin.Store(err == nil)
	})

	return c.loginErr
}

// isAnonymous asks the connection's own handler, or the server's before the login.
func (c *serverConn) isAnonymous() bool {
	a := c.server.anonymous
	if c.hasLogin.Load() {
		a = c.anonymous
	}
	return a != nil && a.IsAnonymous()
}

// checkPartial returns an error if an anonymous client is sending a large frame.
func (stream *serverStream) checkPartial() error {
	if stream.in.partial() <= maxAnonymousPartialBytes {
		return nil
	}
	// Only the login shows whether the client is anonymous. If this is the first frame, it is too
	// large to be a greeting, so the client logs in without a token.
	if err := stream.login(frame{}); err != nil || !stream.conn.isAnonymous() {
		return err
	}
	return &frameError{ReasonFrameTooLong, "a request of this size requires authentication"}
}

// evictAnonymous closes the oldest anonymous connections that exceed their share. Refusing the
// newest instead would lock out users, because every connection is anonymous until its login.
func (s *Server) evictAnonymous() {
	limit := max(s.o.MaxConnections/anonymousShare, 1)
	if s.anonymous == nil || s.counters.connections.Load() <= int64(limit) {
		return
	}
	conns := slices.DeleteFunc(s.connections(),
		func(c *serverConn) bool { return c.ctx.Err() != nil || !c.isAnonymous() })
	slices.SortFunc(conns, func(a, b *serverConn) int { return cmp.Compare(a.number, b.number) })
	for _, c := range conns[:max(len(conns)-limit, 0)] {
		c.close(ReasonEvicted, "")
	}
}

// refuse closes a connection whose login has failed, after the delay that err asks for.
func (c *serverConn) refuse(err error) {
	refusal, ok := errors.AsType[*LoginError](err)
	if !ok {
		refusal = &LoginError{Message: err.Error()}
	}
	delay := time.NewTimer(min(refusal.Delay, maxLoginDelay))
	defer delay.Stop()
	select {
	case <-delay.C:
		c.close(ReasonLoginFailed, refusal.Message)
	case <-c.ctx.Done():
	}
}

// refusalLocked belongs to the client. It returns the error of the last dial attempt, if that was a
// recent failed login. The server delays each refusal, so a caller that waits only briefly for a
// connection would otherwise see nothing but timeouts. Reusing the error also limits the failed
// logins of a busy client.
func (l *link) refusalLocked() error {
	if _, ok := errors.AsType[*LoginError](l.err); ok && time.Since(l.ended) < maxBackoff {
		return l.err
	}
	return nil
}
