package netquic

import (
	"context"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"
)

// tokenGate rejects tokens that begin with "bad", and serves other connections with a whoami.
type tokenGate struct {
	echo
	delay   time.Duration
	refused chan struct{} // receives one element for each rejected login, if it is not nil

	mu     sync.Mutex
	logins []Credentials
}

func (g *tokenGate) Login(c Credentials) (Handler, error) {
	g.mu.Lock()
	g.logins = append(g.logins, c)
	g.mu.Unlock()
	if !strings.HasPrefix(c.Token, "bad") {
		return whoami(c.Token), nil
	}
	if g.refused != nil {
		g.refused <- struct{}{}
	}
	return nil, &LoginError{Message: "unknown token", Delay: g.delay}
}

func (g *tokenGate) seen() []Credentials {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.logins
}

// whoami responds with the token of its connection. The request names the method that responds.
type whoami string

func (w whoami) TryCall(req, dst []byte) ([]byte, bool) {
	return append(dst, "TryCall "+w...), string(req) == "TryCall"
}

func (w whoami) TryDefer(req, dst []byte) ([]byte, byte, bool) {
	return append(dst, "TryDefer "+w...), 0, string(req) == "TryDefer"
}

func (w whoami) Settle([]byte, []time.Time) []byte { return nil }
func (w whoami) Starts(req []byte) bool            { return string(req) == "Start" }

func (w whoami) Start(_ [][]byte, _ []time.Time, responses []func([]byte)) {
	for _, response := range responses {
		response([]byte("Start " + w))
	}
}

func (w whoami) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	return append(dst, "Call "+w...), nil
}

func wantServedAs(t *testing.T, c *Client, token string) {
	t.Helper()
	for _, method := range []string{"TryCall", "TryDefer", "Start", "Call"} {
		if got, err := c.Call(t.Context(), []byte(method), nil); err != nil || string(got) != method+" "+token {
			t.Fatalf("%s with token %q: %q, %v", method, token, got, err)
		}
	}
}

func TestLoginOncePerConnection(t *testing.T) {
	g := &tokenGate{}
	s := serve(t, g, Options{})
	c := dial(t, s, Options{Token: "alice", Streams: 3})
	wantServedAs(t, c, "alice")
	wantServedAs(t, dial(t, s, Options{}), "")
	if host, _, _ := net.SplitHostPort(g.seen()[0].Addr); len(g.seen()) != 2 || host != "127.0.0.1" {
		t.Fatalf("logins: %+v", g.seen())
	}

	first := c.links[0].current.Load()
	_, _, _ = first.streams[1].call(t.Context(), time.Time{}, false, greeting("bob"), nil, untilDeadline)
	wantServedAs(t, c, "alice") // a second greeting changes nothing

	first.close(ReasonDone, "", ErrClosed)
	wantServedAs(t, c, "alice")
	if n, expired := len(g.seen()), s.Metrics().Expired; n != 3 || expired != 0 {
		t.Errorf("%d logins after a reconnect, and %d expired requests", n, expired)
	}
}

func TestFailedLoginIsFinal(t *testing.T) {
	g := &tokenGate{delay: 20 * time.Millisecond}
	s := serve(t, g, Options{})
	c, began := dial(t, s, Options{Token: "bad"}), time.Now()
	_, err := c.Call(t.Context(), []byte("Call"), nil)
	if e, ok := errors.AsType[*LoginError](err); !ok || e.Message != "unknown token" || !c.Final(err) ||
		errors.Is(err, ErrInDoubt) {
		t.Fatalf("got %v", err)
	}
	if took := time.Since(began); took < g.delay || len(g.seen()) != 1 || s.Metrics().Calls != 0 {
		t.Errorf("refused after %v and %d logins; %+v", took, len(g.seen()), s.Metrics())
	}
	waitFor(t, s, func(m Metrics) bool { return m.Closed["login failed"] == 1 })
}

func TestDelayedRefusalStallsNoOtherClient(t *testing.T) {
	g := &tokenGate{delay: time.Hour, refused: make(chan struct{}, 8)}
	s := serve(t, g, Options{})
	ctx, cancel := context.WithCancel(t.Context())
	var refused sync.WaitGroup
	bad := dial(t, s, Options{Token: "bad"})
	refused.Go(func() { _ = bad.Connect(ctx) })
	<-g.refused
	wantServedAs(t, dial(t, s, Options{Token: "alice"}), "alice")
	cancel()
	refused.Wait()
}

func TestTokenIsNotSentToUnverifiedServer(t *testing.T) {
	g := &tokenGate{}
	s := serve(t, g, Options{})
	c, err := NewClient(s.Addr().String(),
		Options{Pin: identity(t).Pin(), Token: "alice", socket: simSocket(t, "127.0.0.1:0")})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, ok := errors.AsType[*PinMismatchError](c.Connect(t.Context())); !ok || len(g.seen()) != 0 {
		t.Errorf("pin mismatch: %v; logins: %+v", ok, g.seen())
	}
}

// A server without an Authenticator behaves like a released version.
func TestServerWithoutLoginsIgnoresToken(t *testing.T) {
	c := dial(t, serve(t, echo{}, Options{}), Options{Token: "alice"})
	if got, err := c.Call(t.Context(), []byte("hi"), nil); err != nil || string(got) != "hi" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestMalformedTokens(t *testing.T) {
	path := filepath.Join(t.TempDir(), "token")
	read := func(content string) (string, error) {
		if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
		return ReadToken(path)
	}
	if token, err := read(" secret\r\n"); token != "secret" || err != nil {
		t.Errorf("got %q, %v", token, err)
	}
	if _, err := read("\n"); err == nil {
		t.Error("an empty file was accepted")
	}
	for _, token := range []string{"secret two", "secret\x00", "secreté", strings.Repeat("secret", 100)} {
		_, readErr := read(token)
		_, dialErr := NewClient("127.0.0.1:1", Options{Pin: Pin{1}, Token: token})
		for _, err := range []error{readErr, dialErr} {
			if err == nil || strings.Contains(err.Error(), "secret") {
				t.Errorf("token %q: %v", token, err)
			}
		}
	}
	if token, _ := tokenOf(frame{body: greeting(strings.Repeat("x", 1<<20))}); len(token) != maxTokenBytes+1 {
		t.Errorf("the server keeps %d bytes of an oversized token", len(token))
	}
}
