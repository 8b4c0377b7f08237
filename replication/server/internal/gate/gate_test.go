package gate

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/access"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// fakeNode responds to every request with resp, and counts the requests.
type fakeNode struct {
	resp  []byte
	calls int
}

func (n *fakeNode) TryCall(_, dst []byte) ([]byte, bool) { return dst, false }

func (n *fakeNode) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	n.calls++
	return append(dst, n.resp...), nil
}

// fixture is a Gate with authentication enabled. The user "app" may read and write app/, only read
// ro/ and only write wo/. The user "root" is an administrator.
type fixture struct {
	*Gate
	node      fakeNode
	log       bytes.Buffer
	app, root string // tokens
}

func newFixture(t testing.TB) *fixture {
	f := &fixture{app: access.NewToken(), root: access.NewToken(), node: fakeNode{resp: []byte{0}}}
	f.Gate = &Gate{Guard: access.NewGuard(slog.New(slog.NewTextHandler(&f.log, nil))), Node: &f.node,
		OperatorToken: access.NewToken(), Unprotected: Everyone}
	f.change(t, access.Change{Do: access.AddUsers, Users: []access.NewUser{
		{Name: "root", Admin: true, Token: access.HashToken(f.root)},
		{Name: "app", Token: access.HashToken(f.app), Grants: []access.Grant{
			{Prefix: []byte("app/"), Rights: access.Read | access.Write},
			{Prefix: []byte("ro/"), Rights: access.Read}, {Prefix: []byte("wo/"), Rights: access.Write}}}}})
	f.change(t, access.Change{Do: access.Enable})
	return f
}

func (f *fixture) change(t testing.TB, c access.Change) {
	p, err := f.Guard.Policy().Apply(c)
	if err != nil {
		t.Fatal(err)
	}
	f.Guard.SetPolicy(p)
}

func (f *fixture) login(t testing.TB, c netquic.Credentials) *conn {
	c.Addr = "192.0.2.1:9"
	h, err := f.Login(c)
	if err != nil {
		t.Fatal(err)
	}
	return h.(*conn)
}

// send offers a request to a connection as the transport does, and decodes the response.
func send(c *conn, req []byte) ([]byte, error) {
	resp, ok := c.TryCall(req, nil)
	if !ok {
		resp, _ = c.Call(context.Background(), req, nil)
	}
	return wire.DecodeResponse(resp)
}

func get(key string) []byte {
	return (&wire.Request{Kind: wire.KindGet, Key: []byte(key)}).AppendTo(nil)
}

func members(change string, onlyPlan bool) []byte {
	return (&wire.Op{Kind: wire.KindMembers, Change: []byte(change), OnlyPlan: onlyPlan}).Encode()
}

func TestEveryKindAndCommandHasARule(t *testing.T) {
	for kind, r := range rules {
		if (r.check == nil) == (r.serve == nil) || r.isData && r.check == nil {
			t.Errorf("%s needs exactly one of check and serve in the table of rules", wire.Kind(kind))
		}
	}
	constants := func(path, typeName string) (values []string) {
		source, err := os.ReadFile(path)
		for _, m := range regexp.MustCompile(` `+typeName+` = "(\w+)"`).FindAllSubmatch(source, -1) {
			values = append(values, string(m[1]))
		}
		if len(values) == 0 {
			t.Fatalf("no %s in %s: %v", typeName, path, err)
		}
		return values
	}
	for _, verb := range constants("../../../ring/change.go", "Verb") {
		if memberCommands[ring.Verb(verb)] == "" {
			t.Errorf("%s is missing in memberCommands", verb)
		}
	}
	for _, action := range constants("../../../access/change.go", "Action") {
		if userCommands[access.Action(action)] == "" {
			t.Errorf("%s is missing in userCommands", action)
		}
	}
}

func TestRequestWithoutRuleIsNotExecuted(t *testing.T) {
	f := newFixture(t)
	root := f.login(t, netquic.Credentials{Token: f.root})
	defer func(r rule) { rules[wire.KindGet] = r }(rules[wire.KindGet])
	rules[wire.KindGet] = rule{}
	explode := wire.UsersRequest{Change: &access.Change{Do: "explode"}}
	for want, req := range map[string][]byte{
		"has no access rule":                     get("k"),
		"malformed kind(200) message: unknown k": {200},
		"malformed invalid message":              {},
		`supports no change "explode"`:           members(`{"do":"explode"}`, false),
		"invalid JSON":                           members(`{"do":"drain"`, false),
		`unknown change "explode"`:               explode.AppendTo(nil),
	} {
		if _, err := send(root, req); err == nil || !strings.Contains(err.Error(), want) || f.node.calls > 0 {
			t.Errorf("got %v after %d calls, want %q", err, f.node.calls, want)
		}
	}
}

func TestLogin(t *testing.T) {
	f := newFixture(t)
	invalid := []string{access.NewToken(), "secret", f.app + "0", strings.ToUpper(f.app), f.app[:20] + "\x00\xff",
		f.OperatorToken[:len(f.OperatorToken)-1], strings.Repeat("secret", 1<<16)}
	for _, token := range invalid {
		_, err := f.Login(netquic.Credentials{Token: token, Role: netquic.RoleNode, Name: "n1"})
		if e, ok := errors.AsType[*netquic.LoginError](err); !ok || e.Delay == 0 || len(e.Message) > 200 ||
			strings.Contains(e.Message+f.log.String(), token) {
			t.Errorf("token %.60q: %v", token, err)
		}
	}
	// A released client has no token, and learns the reason from its first request.
	eve := f.login(t, netquic.Credentials{Role: netquic.RoleClient, Name: "eve"})
	if _, err := send(eve, get("app/k")); !errors.Is(err, wire.ErrUnauthenticated) {
		t.Errorf("certificate without a user: %v", err)
	}
	if n := f.Guard.FailedLogins()[nativeProtocol]; n != uint64(len(invalid)+1) || f.node.calls > 0 {
		t.Errorf("%d failed logins, %d calls", n, f.node.calls)
	}
	app := f.login(t, netquic.Credentials{Role: netquic.RoleClient, Name: "app"})
	if _, err := send(app, get("app/k")); err != nil {
		t.Errorf("certificate of a user: %v", err)
	}

	f.OperatorToken = ""
	if _, err := send(f.login(t, netquic.Credentials{}), get("app/k")); !errors.Is(err, wire.ErrUnauthenticated) {
		t.Errorf("no token on a node without an operator token: %v", err)
	}
}

// A member that lacks the current users makes clients try another node, and recovers by itself.
func TestStalePolicyIsTemporary(t *testing.T) {
	f := newFixture(t)
	current := f.Guard.Policy()
	f.Guard.SetStale()
	c := f.login(t, netquic.Credentials{Token: f.app})
	if _, err := send(c, get("app/k")); !errors.Is(err, wire.ErrDraining) || f.node.calls > 0 {
		t.Errorf("stale: %v", err)
	}
	f.Guard.SetPolicy(current)
	if _, err := send(c, get("app/k")); err != nil {
		t.Errorf("current: %v", err)
	}
}

func TestDisablingAuthenticationDoesNotOpenAProtectedNode(t *testing.T) {
	for audience, want := range map[Audience]string{OperatorOnly: "operator node",
		CertificateHolders: "operator node certificate", Everyone: "operator node certificate token anonymous"} {
		f := newFixture(t)
		f.Unprotected = audience
		conns := map[string]*conn{
			"operator":    f.login(t, netquic.Credentials{Token: f.OperatorToken}),
			"node":        f.login(t, netquic.Credentials{Role: netquic.RoleNode, Name: "n1"}),
			"certificate": f.login(t, netquic.Credentials{Role: netquic.RoleClient, Name: "app"}),
			"token":       f.login(t, netquic.Credentials{Token: f.app}),
			"anonymous":   f.login(t, netquic.Credentials{}),
		}
		f.change(t, access.Change{Do: access.Disable})
		for name, c := range conns {
			for kind := wire.KindPing + 1; kind <= wire.Kinds; kind++ {
				before := f.node.calls
				_, err := send(c, []byte{byte(kind)})
				if kind == wire.KindInvoke && strings.Contains(want, name) {
					if f.node.calls > before || !errors.Is(err, wire.ErrBadRequest) {
						t.Errorf("audience %d, %s: an invocation was not refused: %v", audience, name, err)
					}
					continue
				}
				if isServed := f.node.calls > before; isServed != strings.Contains(want, name) ||
					!isServed && !errors.Is(err, wire.ErrUnauthenticated) {
					t.Errorf("audience %d, %s, %s: served %v, %v", audience, name, kind, isServed, err)
				}
			}
		}
	}
}

func TestAudit(t *testing.T) {
	backup := func(url string) []byte {
		return (&wire.Request{Kind: wire.KindBackup, URL: []byte(url)}).AppendTo(nil)
	}
	users := func(r wire.UsersRequest) []byte { return r.AppendTo(nil) }
	const from = " address=192.0.2.1:9 protocol=native "
	for _, c := range []struct {
		caller string
		req    []byte
		want   string // "" for no line
	}{
		{"root", members(`{"do":"replicas","replicas":1}`, false),
			`user=root` + from + `command="node replicas" result=ok replicas=1`},
		{"root", members(`{"do":"bucket","bucket":"pay","rule":"lww"}`, false), `result=ok bucket=pay rule=lww`},
		{"root", members(`{"do":"configure","settings":{"backup":"s3://k:secret@b/p"}}`, false), `s3://b/p`},
		{"root", (&wire.Request{Kind: wire.KindCheckpoint, Dir: []byte("/c\nx")}).AppendTo(nil), `directory="/c\nx"`},
		{"root", backup("s3://b/p?endpoint=https://h"), `command=backup result=ok url="s3://b/p?endpoint=https://h"`},
		{"root", backup("s3://b/p?endpoint=https://k:secret@h&token=secret"), `endpoint=https%3A%2F%2Fh&token=`},
		{"root", backup("s3://k:sec/secret@b"), `url=(hidden)`},
		{"root", users(wire.UsersRequest{Change: &access.Change{Do: access.RemoveUser, Name: "bob"}}), `bob`},
		{"app", members(`{"do":"remove","node":"n2"}`, true),
			`user=app` + from + `command="node remove" result=denied`},
		{"app", users(wire.UsersRequest{List: true}), `command="user ls" result=denied`},
		{"", []byte{byte(wire.KindFlush)}, `user=(anonymous)` + from + `command=flush result=denied`},
		{"", members(strings.Repeat(" ", 1<<20), false), `command=members result=denied`},

		{"root", members(`{"do":"remove","node":"n2"}`, true), ""},
		{"root", members("", false), ""},
		{"root", users(wire.UsersRequest{List: true}), ""},
		{"root", []byte{byte(wire.KindStatus)}, ""},
		{"app", get("other"), ""},
	} {
		f := newFixture(t)
		token := map[string]string{"root": f.root, "app": f.app}[c.caller]
		_, _ = send(f.login(t, netquic.Credentials{Token: token}), c.req)
		got := f.log.String()
		if !strings.Contains(got, c.want) || strings.Count(got, "\n") != min(len(c.want), 1) ||
			strings.Contains(got, "secret") {
			t.Errorf("got %q, want %q", got, c.want)
		}
	}

	f := newFixture(t)
	f.change(t, access.Change{Do: access.Disable})
	f.node.resp = wire.AppendError(nil, errors.New("cannot use s3://k:hunter2@b"))
	_, _ = send(f.login(t, netquic.Credentials{}), backup("s3://k:hunter2@b"))
	if got := f.log.String(); !strings.Contains(got, "result=failed") || strings.Contains(got, "hunter2") {
		t.Errorf("failure without users: %q", got)
	}
}

func TestAnonymousCallersCannotFloodTheAuditLog(t *testing.T) {
	f := newFixture(t)
	c := f.login(t, netquic.Credentials{})
	for range 1000 {
		_, _ = send(c, []byte{byte(wire.KindScrub)})
	}
	if n := strings.Count(f.log.String(), "\n"); n == 0 || n > 100 {
		t.Errorf("%d lines for 1000 requests", n)
	}
}

func TestOnlyAdministratorsSeeKeysPathsAndURLs(t *testing.T) {
	status := replication.Status{Version: "v1", Keys: &stats.KeyFigures{},
		Backup: map[string]any{"url": "s3://secret", "error": "secret", "last": "2026-01-02T03:04:05Z"},
		Engine: lsm.Metrics{State: "lsm: " + lsm.ErrDiskFull.Error() + ": /secret", DamagedFiles: []string{"secret"}}}
	status.Engine.Tier.Prefix, status.Engine.Restore.Error, status.Engine.Tier.Bytes = "secret", "secret", 1<<62+1
	list := wire.ClusterMembers{Replicas: 3, Settings: ring.Settings{"backup": "s3://secret"}}
	for _, c := range []struct {
		req  []byte
		body any
		kept []string
	}{
		{[]byte{byte(wire.KindStatus)}, status, []string{`"v1"`, lsm.ErrDiskFull.Error(), `"error":"(hidden)"`,
			"2026-01-02", "4611686018427387905"}},
		{members("", false), list, []string{`"replicas":3`}},
	} {
		f := newFixture(t)
		text, _ := json.Marshal(c.body)
		f.node.resp = append([]byte{0}, text...)
		if got, err := send(f.login(t, netquic.Credentials{Token: f.root}), c.req); !bytes.Equal(got, text) {
			t.Errorf("administrator: %s, %v", got, err)
		}
		got, err := send(f.login(t, netquic.Credentials{Token: f.app}), c.req)
		if err != nil || bytes.Contains(got, []byte("secret")) || bytes.Contains(got, []byte(`"keys"`)) {
			t.Errorf("user: %s, %v", got, err)
		}
		for _, want := range c.kept {
			if !bytes.Contains(got, []byte(want)) {
				t.Errorf("%s is missing in %s", want, got)
			}
		}
	}
}

func TestOnlyCallersWithoutValidCredentialsAreAnonymous(t *testing.T) {
	f := newFixture(t)
	anonymous, app := f.login(t, netquic.Credentials{}), f.login(t, netquic.Credentials{Token: f.app})
	want := func(when string, states ...bool) {
		t.Helper()
		for i, a := range []netquic.Anonymous{f.Gate, anonymous, app} {
			if a.IsAnonymous() != states[i] {
				t.Errorf("%s: caller %d is anonymous: %v", when, i, !states[i])
			}
		}
	}
	want("enabled", true, true, false)
	f.change(t, access.Change{Do: access.RemoveUser, Name: "app"})
	want("revoked", true, true, true)
	f.change(t, access.Change{Do: access.Disable})
	want("disabled", false, false, false)
	f.Guard.SetStale()
	want("stale", true, false, false)
}

func TestAuditOfALargeChangeIsComplete(t *testing.T) {
	change := access.Change{Do: access.AddUsers}
	for i := range 2000 {
		change.Users = append(change.Users, access.NewUser{Name: fmt.Sprint("user", i), Admin: i == 1999})
	}
	var grants []access.Grant
	for i := range access.MaxGrants {
		prefix := fmt.Sprintf("%s/%d", strings.Repeat("p", 500), i)
		grants = append(grants, access.Grant{Prefix: []byte(prefix), Rights: access.Read})
	}
	change.Users[1000].Grants = grants
	f := newFixture(t)
	f.Guard = copyWithJSONLog(f)
	req := (&wire.UsersRequest{Change: &change}).AppendTo(nil)
	_, _ = send(f.login(t, netquic.Credentials{Token: f.root}), req)
	log, joined, count := f.log.String(), "", 0
	for text := range strings.Lines(log) {
		var line struct {
			Change      string
			Part, Parts int
		}
		count++
		if err := json.Unmarshal([]byte(text), &line); err != nil || line.Part != count ||
			line.Parts != strings.Count(log, "\n") || len(text) > 16<<10 {
			t.Fatalf("line %d: %v: %.300s", count, err, text)
		}
		joined += line.Change
	}
	if joined != change.String() || !strings.HasSuffix(joined, " user1999 admin") {
		t.Errorf("the lines end with %q", joined[max(len(joined)-100, 0):])
	}
	for _, u := range change.Users[:1000] {
		if !strings.Contains(log, " "+u.Name+",") {
			t.Errorf("a search for %s finds nothing", u.Name)
		}
	}
	for _, g := range grants {
		if !strings.Contains(log, string(g.Prefix)+`\"`) {
			t.Errorf("a search for the prefix ...%s finds nothing", g.Prefix[500:])
		}
	}

	f.log.Reset()
	_, _ = send(f.login(t, netquic.Credentials{Token: f.app}), req)
	if n := strings.Count(f.log.String(), "\n"); n != 1 || !strings.Contains(f.log.String(), `"part":1,`) {
		t.Errorf("%d lines for a refused change, which must be marked as its first part", n)
	}
}

// copyWithJSONLog returns a guard with the users of f that writes JSON to f.log.
func copyWithJSONLog(f *fixture) *access.Guard {
	g := access.NewGuard(slog.New(slog.NewJSONHandler(&f.log, nil)))
	g.SetPolicy(f.Guard.Policy())
	return g
}

// callerNode records the caller in the last change.
type callerNode struct {
	fakeNode
	caller *access.Caller
}

func (n *callerNode) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if r, err := wire.DecodeUsersRequest(req); err == nil {
		n.caller = r.Change.Caller
	} else if op, err := wire.DecodeOp(req); err == nil {
		var change ring.Change
		_ = json.Unmarshal(op.Change, &change)
		n.caller = change.Caller
	}
	return n.fakeNode.Call(ctx, req, dst)
}

func TestChangesCarryTheCredentialsOfTheirConnection(t *testing.T) {
	f, node := newFixture(t), &callerNode{fakeNode: fakeNode{resp: []byte{0}}}
	f.Node, f.Unprotected = node, CertificateHolders
	claimed := &access.Caller{Certificate: "other"}
	for from, want := range map[netquic.Credentials]*access.Caller{
		{Token: f.root}:                          {Token: access.HashToken(f.root), UsersOnly: true},
		{Role: netquic.RoleClient, Name: "root"}: {Certificate: "root"},
		{Role: netquic.RoleNode, Name: "n1"}:     nil,
		{Token: f.OperatorToken}:                 nil,
	} {
		for _, req := range [][]byte{members(`{"do":"pause","caller":{"certificate":"other"}}`, false),
			(&wire.UsersRequest{Change: &access.Change{Do: access.Disable, Caller: claimed}}).AppendTo(nil)} {
			node.caller = claimed
			if _, err := send(f.login(t, from), req); err != nil || !reflect.DeepEqual(node.caller, want) {
				t.Errorf("%+v: %v; the node received %+v, want %+v", from, err, node.caller, want)
			}
		}
	}
	if log := f.log.String(); strings.Contains(log, "caller") || strings.Contains(log, "hash") {
		t.Errorf("the audit log has the credentials: %s", log)
	}
}

// startingNode keeps the callbacks of the requests that it has started.
type startingNode struct {
	fakeNode
	callbacks []func([]byte)
}

func (*startingNode) Starts([]byte) bool { return true }

func (n *startingNode) Start(_ [][]byte, _ []time.Time, callbacks []func([]byte)) {
	n.callbacks = append(n.callbacks, callbacks...)
}

func TestChangeOfUsersNoticesWritesInProgress(t *testing.T) {
	f, node := newFixture(t), new(startingNode)
	f.Node = node
	write := (&wire.Op{Kind: wire.KindWrite, Key: []byte("app/k")}).Encode()
	ignore := func([]byte) {}
	c := f.login(t, netquic.Credentials{Token: f.app})
	c.Start([][]byte{write, get("app/k")}, make([]time.Time, 2), []func([]byte){ignore, ignore})

	f.change(t, access.Change{Do: access.RemoveUser, Name: "app"})
	if !f.Guard.HasEarlierWrites() {
		t.Error("the write is not noticed")
	}
	if node.callbacks[0](nil); f.Guard.HasEarlierWrites() {
		t.Error("the read, or the write that has ended, is noticed")
	}

	var refusal error
	c.Start([][]byte{write}, make([]time.Time, 1),
		[]func([]byte){func(resp []byte) { _, refusal = wire.DecodeResponse(resp) }})
	if len(node.callbacks) != 2 || refusal == nil {
		t.Errorf("a write that was checked before the change has started: %v", refusal)
	}
}
