package cluster

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/internal/sim/fixture"
)

func TestTenThousandUsers(t *testing.T) {
	testform.Slow(t)
	l := newLocalCluster(t, 3)
	l.awaitBootstrap()
	users, change, tokens := l.client().Users(), access.Change{Do: access.AddUsers}, []string(nil)
	for i := range 10_000 {
		name := fmt.Sprintf("service-%05d", i)
		tokens = append(tokens, access.NewToken())
		change.Users = append(change.Users, access.NewUser{Name: name, Token: access.HashToken(tokens[i]),
			Grants: []access.Grant{{Prefix: []byte(name + "/"), Rights: access.Read | access.Write},
				{Prefix: []byte("config/"), Rights: access.Read},
				{Prefix: []byte("log/" + name), Rights: access.Write}}})
	}
	// Until the members have exchanged reports, the first change is refused.
	retry := func(change access.Change) {
		for end := time.Now().Add(testnode.HangTimeout); ; time.Sleep(5 * time.Millisecond) {
			resp, err := users.Change(t.Context(), change)
			if err == nil && len(resp.Pending) == 0 {
				return
			}
			if time.Now().After(end) {
				t.Fatalf("%v: %+v, %v", change, resp, err)
			}
		}
	}
	for _, c := range []access.Change{fixture.AddUser("root"), fixture.EnableUsers, change} {
		retry(c)
	}
	if _, err := users.Change(t.Context(), fixture.RemoveUser("service-00007")); err != nil { // not idempotent
		t.Fatal(err)
	}
	retry(fixture.EnableUsers) // changes nothing, and waits until all members enforce the removal
	for _, c := range l.nodes {
		g := c.Node().Guard()
		s, err := g.Login("test", "", access.Credentials{Token: tokens[9999]})
		if err != nil || s.Allow(access.Write, []byte("service-09999/a")) != nil ||
			s.Allow(access.Read, []byte("service-09998/a")) == nil || testnode.LoginWith(g, tokens[7]) == nil {
			t.Errorf("%s does not enforce the users: %v", c.options.Self, err)
		}
	}
	list, err := users.List(t.Context())
	if err != nil || len(list.Users) != 10_000 || list.Count != 10_000 || len(list.Users[9999].Grants) != 3 {
		t.Errorf("%d users are listed: %v", len(list.Users), err)
	}
	if _, err := users.Get(t.Context(), "service-00007"); !errors.Is(err, lsm.ErrNotFound) {
		t.Errorf("a removed user: %v", err)
	}
	_, err = users.Change(t.Context(), fixture.RemoveUser("root"))
	if _, ok := errors.AsType[*access.ChangeError](err); !ok {
		t.Errorf("removing the last administrator: %v", err)
	}
}
