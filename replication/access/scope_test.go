package access

import (
	"math/rand/v2"
	"testing"
	"time"
)

func TestScopeAgreesWithAllow(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	word := func(longest int) (w []byte) {
		for range random.IntN(longest + 1) {
			w = append(w, "ab\xff"[random.IntN(3)])
		}
		return w
	}
	for range 200 {
		g, token := newTestGuard(t), NewToken()
		user := NewUser{Name: "u", Token: HashToken(token)}
		for range random.IntN(12) {
			user.Grants = append(user.Grants, Grant{word(4), Right(1 + random.IntN(3))})
		}
		g.change(t, add(user))
		s, prefix := g.session(Credentials{Token: token}), word(2)
		scope := s.Scope(prefix)
		for range 50 {
			r, suffix := Right(random.IntN(4)), word(4)
			want := s.Allow(r, []byte(string(prefix)+string(suffix))) == nil
			if scope.Allows(r, suffix) != want || scope.AllowsAll() {
				t.Fatalf("%v on %q + %q with %q: want %v", r, prefix, suffix, user.Grants, want)
			}
		}
	}
}

func TestScopeIsNotConfirmedAfterAChangeOrExpiry(t *testing.T) {
	g := newTestGuard(t)
	s := g.session(Credentials{Token: g.app})
	last := s.Scope(nil)
	expect := func(when string, isConfirmed, isAllowed bool) {
		t.Helper()
		scope := s.Scope(nil)
		if scope.Confirms(last) != isConfirmed || scope.Allows(Read, []byte("app/1")) != isAllowed {
			t.Errorf("%s: %+v", when, scope)
		}
		last = scope
	}
	expect("without a change", true, true)
	g.change(t, Change{Do: RotateToken, Name: "app", Token: HashToken(NewToken()), Overlap: time.Hour, Now: g.time})
	expect("during the overlap", false, true)
	g.time = g.time.Add(time.Hour)
	expect("after the overlap", false, false)
	g.SetStale()
	expect("while stale", false, false)
}
