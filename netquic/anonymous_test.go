package netquic

import (
	"context"
	"errors"
	"testing"
)

// usersOnly is an Authenticator for which clients without a token are anonymous.
type usersOnly struct {
	echo
	hasToken bool
	blocks   bool // Call does not return until its request is canceled
}

func (u usersOnly) IsAnonymous() bool { return !u.hasToken }

func (u usersOnly) Login(c Credentials) (Handler, error) {
	u.hasToken = c.Token != ""
	return u, nil
}

func (u usersOnly) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if u.blocks {
		<-ctx.Done()
	}
	return append(dst, req...), nil
}

func TestAnonymousClientsCannotUseUpConnections(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		s := serve(t, usersOnly{}, Options{MaxConnections: 8})
		connect := func(token string) *session {
			c := dial(t, s, Options{Token: token})
			if err := c.Connect(t.Context()); err != nil {
				t.Fatal(err)
			}
			return c.links[0].current.Load()
		}
		user := connect("alice")
		for range 12 {
			connect("")
		}
		waitFor(t, s, func(m Metrics) bool { return m.Closed[ReasonEvicted.String()] == 10 })
		for range 4 { // users are not limited to the share of anonymous clients
			connect("bob")
		}
		if user.isClosed() {
			t.Error("the connection of a user was closed")
		}
	})
}

func TestAnonymousClientsCannotSendLargeFrames(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		s, large := serve(t, usersOnly{}, Options{}), make([]byte, 4*maxAnonymousPartialBytes)
		if _, err := dial(t, s, Options{Token: "alice"}).Call(t.Context(), large, nil); err != nil {
			t.Errorf("user: %v", err)
		}
		_, err := dial(t, s, Options{}).Call(t.Context(), large, nil)
		if e, ok := errors.AsType[*CloseError](err); !ok || e.Reason != ReasonFrameTooLong {
			t.Errorf("anonymous client: %v", err)
		}
	})
}

func TestAnonymousClientsHaveFewCallsInFlight(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		s := serve(t, usersOnly{blocks: true}, Options{})
		for _, token := range []string{"alice", ""} {
			c := dial(t, s, Options{Token: token})
			for range maxAnonymousCalls + 1 {
				go func() { _, _ = c.Call(t.Context(), []byte("x"), nil) }() // it ends with the test
			}
		}
		waitFor(t, s, func(m Metrics) bool { return m.Overloaded > 0 && m.InFlight == 2*maxAnonymousCalls+1 })
	})
}
