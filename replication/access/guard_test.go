package access

import (
	"bytes"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"
)

// testGuard has the users root and app, a log at level Warn, and a clock that the test moves.
type testGuard struct {
	*Guard
	root, app string // tokens
	time      time.Time
	lines     bytes.Buffer
}

func newTestGuard(t testing.TB) *testGuard {
	g := &testGuard{root: NewToken(), app: NewToken(), time: time.Unix(1e9, 0)}
	g.Guard = NewGuard(slog.New(slog.NewTextHandler(&g.lines, &slog.HandlerOptions{Level: slog.LevelWarn})))
	g.now = func() time.Time { return g.time }
	g.change(t, add(NewUser{Name: "root", Admin: true, Token: HashToken(g.root)},
		NewUser{Name: "app", Token: HashToken(g.app), Grants: grant(Read|Write, "app/")}), Change{Do: Enable})
	return g
}

func (g *testGuard) change(t testing.TB, changes ...Change) {
	g.SetPolicy(apply(t, g.Policy(), changes...))
}

func (g *testGuard) session(c Credentials) *Session {
	s, _ := g.Login("test", "192.0.2.1:5", c)
	return s
}

func TestCredentials(t *testing.T) {
	g := newTestGuard(t)
	for _, c := range []struct {
		with              Credentials
		login, key, admin error
	}{
		{Credentials{}, nil, ErrUnauthenticated, ErrUnauthenticated},
		{Credentials{Token: g.root}, nil, nil, nil},
		{Credentials{Token: g.app}, nil, nil, ErrDenied},
		{Credentials{User: "app", Token: g.app}, nil, nil, ErrDenied},
		{Credentials{Certificate: "app"}, nil, nil, ErrDenied},
		{Credentials{Certificate: "n1", Node: true}, nil, nil, nil},
		{Credentials{Certificate: "n1", Node: true, Token: g.app}, nil, nil, ErrDenied},
		{Credentials{Operator: true}, nil, nil, nil},
		{Credentials{User: "root"}, ErrUnauthenticated, ErrUnauthenticated, ErrUnauthenticated},
		{Credentials{User: "root", Token: g.app}, ErrUnauthenticated, ErrUnauthenticated, ErrUnauthenticated},
		{Credentials{User: "root", Certificate: "app"}, ErrUnauthenticated, ErrUnauthenticated, ErrUnauthenticated},
		{Credentials{Certificate: "other"}, ErrUnauthenticated, ErrUnauthenticated, ErrUnauthenticated},
		{Credentials{Token: NewToken()}, ErrUnauthenticated, ErrUnauthenticated, ErrUnauthenticated},
		{Credentials{Token: "x", Certificate: "root"}, errMalformedToken, ErrUnauthenticated, ErrUnauthenticated},
	} {
		s, err := g.Login("test", "", c.with)
		key, admin := s.Allow(Read|Write, []byte("app/1")), s.AllowAdmin()
		if !errors.Is(err, c.login) || !errors.Is(key, c.key) || !errors.Is(admin, c.admin) ||
			!errors.Is(s.AllowUser(), c.key) {
			t.Errorf("%+v: login: %v; key: %v; administrator: %v", c.with, err, key, admin)
		}
		g.change(t, Change{Do: Disable})
		if _, err := g.Login("test", "", c.with); err != nil || s.AllowAdmin() != nil ||
			s.Identity().Admin != (c.admin == nil) || s.Identity().Authenticated != (c.key == nil) {
			t.Errorf("%+v while disabled: %v, %+v", c.with, err, s.Identity())
		}
		g.change(t, Change{Do: Enable})
	}
}

func TestOpenSessionsFollowRotationAndRemoval(t *testing.T) {
	g, next := newTestGuard(t), NewToken()
	old, fresh := g.session(Credentials{Token: g.app}), g.session(Credentials{Token: next})
	node := g.session(Credentials{Node: true})
	expect := func(when string, wantOld, wantFresh error) {
		t.Helper()
		if a, b := old.AllowUser(), fresh.AllowUser(); !errors.Is(a, wantOld) || !errors.Is(b, wantFresh) ||
			node.AllowAdmin() != nil {
			t.Errorf("%s: old token: %v; new token: %v", when, a, b)
		}
	}
	expect("before the rotation", nil, ErrUnauthenticated)
	g.change(t, Change{Do: RotateToken, Name: "app", Token: HashToken(next), Overlap: time.Hour, Now: g.time})
	g.time = g.time.Add(time.Hour - time.Millisecond)
	expect("during the overlap", nil, nil)
	g.time = g.time.Add(time.Millisecond)
	expect("after the overlap", ErrUnauthenticated, nil)
	p := g.Policy()
	g.SetStale()
	expect("while stale", ErrStale, ErrStale)
	g.SetPolicy(apply(t, p, Change{Do: RemoveUser, Name: "app"}))
	expect("after the removal", ErrUnauthenticated, ErrUnauthenticated)
}

func TestAllowDoesNotAllocate(t *testing.T) {
	g := newTestGuard(t)
	s := g.session(Credentials{Token: g.app})
	if n := testing.AllocsPerRun(10, func() {
		if s.Allow(Read, []byte("app/1")) != nil || s.AllowRange(Read, []byte("app/"), []byte("app0")) != nil {
			t.Error("denied")
		}
	}); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

func TestFailedLoginsAreDelayedCountedAndLoggedAtBoundedRate(t *testing.T) {
	g, wrong := newTestGuard(t), NewToken()
	fail := func(addr string) time.Duration {
		_, err := g.Login("redis", addr, Credentials{User: g.root, Token: wrong})
		return err.(*LoginError).Delay
	}
	for i := range 100 {
		got := fail(fmt.Sprintf("[2001:db8::%x]:%d", i, i+1))
		if want := min(firstDelay<<min(i, 10), maxDelay); got != want {
			t.Fatalf("failure %d is delayed by %v, want %v", i, got, want)
		}
	}
	if _, err := g.Login("redis", "[2001:db8::1]:1", Credentials{Token: g.app}); err != nil {
		t.Errorf("a correct login after the failures: %v", err)
	}
	if min(fail("192.0.2.1:1"), fail("192.0.2.2:1"), fail("192.0.2.3:1")) != firstDelay { // slots may be shared
		t.Error("other sources are delayed too")
	}
	g.time = g.time.Add(forgetAfter)
	if got := fail("[2001:db8::1]:1"); got != firstDelay {
		t.Errorf("the delay after a pause is %v", got)
	}
	log := g.lines.String()
	if g.FailedLogins()["redis"] != 104 || strings.Count(log, "\n") != logBurst+1 ||
		!strings.Contains(log, "suppressed=93") || strings.Contains(log, g.root) || strings.Contains(log, wrong) {
		t.Errorf("%v\n%s", g.FailedLogins(), log)
	}
}

func TestAuditIgnoresLogLevel(t *testing.T) {
	g := newTestGuard(t)
	app, anonymous := g.session(Credentials{Token: g.app}), g.session(Credentials{})
	for range 3 * logBurst {
		anonymous.Audit("flush", anonymous.AllowAdmin())
		app.Audit("flush", app.AllowAdmin())
	}
	g.session(Credentials{Token: g.root}).Audit("compact", nil, "from", "a")
	for text, want := range map[string]int{
		"msg=audit user=root address=192.0.2.1:5 protocol=test command=compact result=ok from=a\n": 1,
		"user=app address=192.0.2.1:5 protocol=test command=flush result=denied error=":            3 * logBurst,
		"user=(anonymous)": logBurst,
	} {
		if got := strings.Count(g.lines.String(), text); got != want {
			t.Errorf("%d lines with %q, want %d", got, text, want)
		}
	}
}

func BenchmarkAllow(b *testing.B) {
	g := newTestGuard(b)
	for name, token := range map[string]string{"administrator": g.root, "user": g.app} {
		s, key := g.session(Credentials{Token: token}), []byte("app/0123456789")
		b.Run(name, func(b *testing.B) {
			for b.Loop() {
				if err := s.Allow(Read, key); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}
