package frontend

import (
	"errors"
	"testing"

	"kvd/replication/access"
)

func TestDisablingUsersDuringACheckDoesNotGrantAccess(t *testing.T) {
	guard := access.NewGuard(nil)
	change := func(c access.Change) {
		next, err := guard.Policy().Apply(c)
		if err != nil {
			t.Fatal(err)
		}
		guard.SetPolicy(next)
	}
	change(access.Change{Do: access.AddUsers,
		Users: []access.NewUser{{Name: "root", Admin: true, Token: access.HashToken(access.NewToken())}}})
	change(access.Change{Do: access.Enable})
	c := (&Auth{Guard: guard, RejectAnonymous: true}).NewCaller("http", "", "192.0.2.1:1", nil)
	err := c.check(func() error {
		change(access.Change{Do: access.Disable})
		return c.session.AllowAdmin()
	})
	if scope := c.Scope(); !errors.Is(err, access.ErrUnauthenticated) || scope.Allows(access.Read, nil) {
		t.Errorf("%v, %+v", err, scope)
	}
}
