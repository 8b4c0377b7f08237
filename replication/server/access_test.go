package server

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testaddr"
	"kvd/lsm/kv"
	"kvd/netquic"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/connect"
	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/server/internal/gate"
	"kvd/replication/wire"
)

// needs is the set of rights that a request needs, or that a caller has.
type needs uint8

const (
	needsUser needs = 1 << iota
	needsRead       // on the keys of the samples
	needsWrite
	needsAdmin
)

// sample is a request and the rights that it needs.
type sample struct {
	needs needs
	req   []byte
	// harmless replaces req for an administrator, if req would disrupt the test.
	harmless []byte
}

// sampleKeys are the keys that the samples write. The last is outside the grants of every user.
var sampleKeys = []string{"app/{t}a", "app/{t}b", "atomic/app/n", "private/{t}"}

func envelope(kind wire.Kind, ops ...*wire.Op) *wire.Op {
	multi := &wire.Op{Kind: kind}
	for _, op := range ops {
		multi.Value = fields.AppendField(multi.Value, op.Encode())
	}
	return multi
}

// dataSamples returns the requests that have keys. Those with a private key need an administrator.
func dataSamples() (all []sample) {
	const read, write = needsUser | needsRead, needsUser | needsWrite
	a, b, n, private := []byte(sampleKeys[0]), []byte(sampleKeys[1]), []byte(sampleKeys[2]), []byte(sampleKeys[3])
	basic := func(n needs, r wire.Request) { all = append(all, sample{needs: n, req: r.AppendTo(nil)}) }
	op := func(n needs, op *wire.Op) { all = append(all, sample{needs: n, req: op.Encode()}) }
	v := []byte("changed")
	basic(read, wire.Request{Kind: wire.KindGet, Key: a})
	for _, d := range []kv.Durability{kv.Sync, kv.NoSync} { // they take different fast paths
		basic(write, wire.Request{Kind: wire.KindPut, Key: a, Value: v, Durability: d})
	}
	basic(write, wire.Request{Kind: wire.KindDelete, Key: b})
	op(read, &wire.Op{Kind: wire.KindRead, Key: a})
	op(read, &wire.Op{Kind: wire.KindRead, Key: a, Level: ring.One})
	op(read, &wire.Op{Kind: wire.KindExplain, Key: a})
	op(write, &wire.Op{Kind: wire.KindWrite, Key: a, Value: v})
	op(read|write, &wire.Op{Kind: wire.KindWrite, Key: n, Value: v, HasContext: true, Context: wire.ContextOf(0)})
	op(write, &wire.Op{Kind: wire.KindChange, Key: n, Make: wire.Change{Value: []byte("7")}})
	op(read|write, &wire.Op{Kind: wire.KindChange, Key: n, Make: wire.Change{Do: wire.DoAdd, By: 1}})
	for when := wire.IfAbsent; when <= wire.IfRevision; when++ {
		op(read|write, &wire.Op{Kind: wire.KindChange, Key: n, Make: wire.Change{If: when, Value: []byte("9")}})
	}
	keys, put := [][]byte{n}, []wire.TxnWrite{{Key: n, Value: []byte("8")}}
	op(read, wire.NewTransact(&wire.Txn{Reads: keys}))
	op(write, wire.NewTransact(&wire.Txn{Writes: put}))
	op(read|write, wire.NewTransact(&wire.Txn{Reads: keys, Hold: true}))
	op(read|write, wire.NewTransact(&wire.Txn{Checks: []wire.Check{{Key: n, If: wire.IfPresent}}, Writes: put}))
	op(read|needsAdmin, wire.NewTransact(&wire.Txn{Reads: [][]byte{n, private}}))
	op(read|needsAdmin, wire.NewTransact(&wire.Txn{Checks: []wire.Check{{Key: n}, {Key: private}}}))
	op(write|needsAdmin, wire.NewTransact(&wire.Txn{Writes: append(put, wire.TxnWrite{Key: private})}))
	op(needsUser, &wire.Op{Kind: wire.KindInvoke, Key: n}) // any user learns that it is not for clients
	op(read, envelope(wire.KindMultiRead, &wire.Op{Kind: wire.KindRead, Key: a}))
	op(write, envelope(wire.KindMultiWrite, &wire.Op{Kind: wire.KindWrite, Key: b, Value: v}))
	for extra, last := range map[needs][]byte{0: b, needsAdmin: private} {
		var batch kv.Batch
		batch.Put(a, v)
		batch.Put(last, v)
		basic(write|extra, wire.Request{Kind: wire.KindApply, Ops: wire.AppendOperations(nil, &batch)})
		op(write|extra, wire.NewBatch(&batch))
		op(write|extra, envelope(wire.KindMultiWrite, wire.NewBatch(&batch)))
		op(read|extra, (&wire.SnapshotRequest{Step: wire.SnapshotRead, Keys: [][]byte{a, last}}).Op())
		op(read|extra, &wire.Op{Kind: wire.KindDigest, Value: wire.AppendDigestRequest(nil, 0, [][]byte{a, last})})
	}
	for r, extra := range map[[2]string]needs{{"app/", "app0"}: 0, {"app/", ""}: needsAdmin,
		{"", "app0"}: needsAdmin, {"app/", "app0\x00"}: needsAdmin} {
		basic(read|extra, wire.Request{Kind: wire.KindScan, Lower: []byte(r[0]), Upper: []byte(r[1])})
		op(read|extra, &wire.Op{Kind: wire.KindPage, Lower: []byte(r[0]), Upper: []byte(r[1])})
		for _, step := range []wire.SnapshotStep{wire.SnapshotOpen, wire.SnapshotPage} {
			op(read|extra, (&wire.SnapshotRequest{Step: step, Lower: []byte(r[0]), Upper: []byte(r[1])}).Op())
		}
	}
	for prefix, extra := range map[string]needs{"app/": 0, "app": needsAdmin, "private/": needsAdmin} {
		op(read|extra, &wire.Op{Kind: wire.KindJournal, Key: []byte(prefix)})
		op(read|extra, &wire.Op{Kind: wire.KindAwait, Key: []byte(prefix)})
		op(read|extra, &wire.Op{Kind: wire.KindRead, Key: []byte(prefix + "/k"), Synced: true, IsCapture: true,
			Lower: []byte(prefix)})
	}
	return all
}

// adminSamples returns all other requests. A checkpoint is written to dir.
func adminSamples(dir string) []sample {
	const admin = needsUser | needsAdmin
	basic := func(r wire.Request) []byte { return r.AppendTo(nil) }
	users := func(r wire.UsersRequest) []byte { return r.AppendTo(nil) }
	all := []sample{
		{req: basic(wire.Request{Kind: wire.KindPing})},
		{needs: needsUser, req: basic(wire.Request{Kind: wire.KindStatus})},
		{needs: needsUser, req: (&wire.Op{Kind: wire.KindRing}).Encode()},
		{needs: needsUser, req: (&wire.Op{Kind: wire.KindMembers}).Encode()},
		{needs: needsUser, req: users(wire.UsersRequest{})},
		{needs: needsUser, req: []byte{wire.Kinds}},
		{needs: needsUser, req: basic(wire.Request{Kind: wire.KindApply})}, // a barrier, for kvd import
		{needs: admin, req: basic(wire.Request{Kind: wire.KindFlush})},
		{needs: admin, req: basic(wire.Request{Kind: wire.KindCompact})},
		{needs: admin, req: basic(wire.Request{Kind: wire.KindScrub})},
		{needs: admin, req: basic(wire.Request{Kind: wire.KindCheckpoint, Dir: []byte(dir)})},
		{needs: admin, req: basic(wire.Request{Kind: wire.KindBackup, URL: []byte(dir)})},
		{needs: admin, req: users(wire.UsersRequest{List: true})},
		{needs: admin, req: users(wire.UsersRequest{Name: "reader"})},
	}
	for _, verb := range []ring.Verb{ring.Join, ring.Drain, ring.Remove, ring.Replace, ring.Set, ring.Replicas,
		ring.Pause, ring.Resume, ring.Abort, ring.Buckets, ring.Bucket, ring.Holding, ring.Convert,
		ring.Configure, ring.Recover, "unknown"} {
		change, _ := json.Marshal(ring.Change{Do: verb, Node: "n1", Replicas: 1, Bucket: "b", Rule: "lww"})
		op := wire.Op{Kind: wire.KindMembers, Change: change, OnlyPlan: true}
		plan := op.Encode()
		op.OnlyPlan = false
		all = append(all, sample{admin, op.Encode(), plan}, sample{needs: admin, req: plan})
	}
	everything := []access.Grant{{Rights: access.Read}}
	for _, c := range []access.Change{{Do: access.AddUsers, Users: []access.NewUser{{Name: "new"}}},
		{Do: access.GrantRights, Name: "new", Grants: everything},
		{Do: access.RevokeRights, Name: "new", Grants: everything},
		{Do: access.RotateToken, Name: "new", Token: access.HashToken(access.NewToken())},
		{Do: access.RemoveUser, Name: "new"}, {Do: access.Enable}, {Do: access.Disable}} {
		all = append(all, sample{needs: admin, req: users(wire.UsersRequest{Change: &c})})
	}
	all[len(all)-1].harmless = all[len(all)-2].req
	return all
}

// deployment is a standalone node or a cluster with authentication enabled.
type deployment struct {
	nodes  []*Server
	tls    string            // "" for a standalone node
	tokens map[string]string // by user
}

// deploy starts a standalone node if members is 0, and otherwise a cluster.
func deploy(t *testing.T, members int) *deployment {
	d := &deployment{tokens: map[string]string{}}
	configs := []Config{{Listen: anyPort}}
	if members > 0 {
		d.tls, configs = t.TempDir(), nil
		_, err := netquic.CreateAuthority(d.tls)
		check(t, err)
		var list []string
		for i := range members {
			list = append(list, fmt.Sprintf("n%d=%s", i+1, testaddr.Free()))
		}
		for i := range members {
			configs = append(configs, Config{ID: fmt.Sprint("n", i+1), TLSDir: d.tls,
				Cluster: strings.Join(list, ","), Buckets: "atomic=linearizable"})
		}
	}
	d.nodes = startTogether(t, configs)
	// While the acceptors of a new cluster are being initialized, leaders change, which can leave a
	// write in doubt.
	for _, s := range d.nodes[:members] {
		await(t, "the node to be ready", func() bool {
			time.Sleep(20 * time.Millisecond) // each report examines all partitions
			h := s.Status().Health
			return h.NotReady == "" && h.CatchUp.Missing == 0
		})
	}
	add := access.Change{Do: access.AddUsers}
	both := access.Read | access.Write
	for name, r := range map[string]access.Right{"reader": access.Read, "writer": access.Write, "app": both,
		"other": both, "revoked": both, "root": 0} {
		d.tokens[name] = access.NewToken()
		u := access.NewUser{Name: name, Admin: r == 0, Token: access.HashToken(d.tokens[name])}
		if name == "other" {
			u.Grants = []access.Grant{{Prefix: []byte("app2/"), Rights: r}}
		} else if r != 0 {
			u.Grants = []access.Grant{{Prefix: []byte("app/"), Rights: r}, {Prefix: []byte("atomic/app/"), Rights: r}}
		}
		add.Users = append(add.Users, u)
	}
	for _, key := range sampleKeys {
		put(t, d.nodes[0], key)
	}
	d.change(t, add)
	d.change(t, access.Change{Do: access.Enable})
	return d
}

// change changes the users, and waits until all nodes have the change.
func (d *deployment) change(t *testing.T, c access.Change) {
	t.Helper()
	resp, err := d.nodes[0].Client().Users().Change(t.Context(), c)
	check(t, err)
	for _, s := range d.nodes {
		await(t, "the new users", func() bool { return s.current.Load().Guard.Policy().Version() >= resp.Version })
	}
}

// connect opens a connection to the first node.
func (d *deployment) connect(t *testing.T, token string) *netquic.Client {
	c, err := netquic.NewClient(d.nodes[0].Addr(), netquic.Options{Pin: d.nodes[0].current.Load().Pin, Token: token})
	check(t, err)
	t.Cleanup(func() { check(t, c.Close()) })
	check(t, c.Connect(t.Context()))
	return c
}

func (d *deployment) dial(t *testing.T, token string) (*client.ClusterClient, error) {
	cfg := connect.Config{Addrs: []string{d.nodes[0].Addr()}, TLSDir: d.tls, Token: token, Timeout: hangTimeout}
	if d.tls == "" {
		cfg.Pin = d.nodes[0].current.Load().Pin.String()
	}
	c, err := cfg.Dial(t.Context())
	if err == nil {
		t.Cleanup(func() { check(t, c.Close()) })
	}
	return c, err
}

// state describes all that the samples can change.
func (d *deployment) state(t *testing.T, checkpoint string) string {
	s := d.nodes[0]
	m, err := s.Client().MembersOrSelf(t.Context(), nil, false)
	check(t, err)
	_, statErr := os.Stat(checkpoint)
	status := s.Status()
	state := fmt.Sprintln(m.Replicas, m.Paused, m.Buckets, len(m.Members), m.Members[0].State, statErr == nil,
		s.current.Load().Guard.Policy().Version(), status.Requests["flush"], status.Requests["compact"],
		status.Requests["scrub"], status.Requests["backup"])
	for _, key := range sampleKeys {
		v, err := s.Client().Get(t.Context(), []byte(key), client.ReadOptions{})
		check(t, err)
		state += fmt.Sprintf("%s=%q %x\n", key, v.All, v.Context)
	}
	return state
}

// refusal sends a request, and returns ErrUnauthenticated or ErrDenied if it gets one of them. For a
// multi-key request, it looks at the first element.
func refusal(t *testing.T, c *netquic.Client, req []byte) error {
	resp, err := c.Call(t.Context(), req, nil)
	check(t, err)
	body, err := wire.DecodeResponse(resp)
	if kind := wire.Kind(req[0]); err == nil && (kind == wire.KindMultiRead || kind == wire.KindMultiWrite) {
		elements, decodeErr := wire.DecodeMultiResponse(body, kind, 1)
		check(t, decodeErr)
		_, err = wire.DecodeResponse(elements[0])
	}
	for _, sentinel := range []error{wire.ErrUnauthenticated, wire.ErrDenied} {
		if errors.Is(err, sentinel) {
			return sentinel
		}
	}
	return nil
}

func TestAccess(t *testing.T) {
	t.Parallel()
	for name, members := range map[string]int{"standalone": 0, "cluster": 3} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := deploy(t, members)
			t.Run("matrix", d.testMatrix)
			t.Run("restricted client", d.testRestrictedClient)
			t.Run("refused client", d.testRefusedClient)
			t.Run("inverted range", d.testInvertedRange)
			if members == 0 {
				t.Run("conversion", d.testConversion)
			}
		})
	}
}

// A range whose bounds are not in order needs no rights, so the node must treat it as empty.
func (d *deployment) testInvertedRange(t *testing.T) {
	c, key := d.connect(t, d.tokens["other"]), []byte(sampleKeys[0])
	for _, bounds := range [][2][]byte{{key, key}, {key, []byte("a")}, {[]byte("z"), []byte("a")}} {
		op := wire.Op{Kind: wire.KindPage, Part: wire.AllKeys, Lower: bounds[0], Upper: bounds[1]}
		if d.tls != "" {
			op.Part = ring.PartitionOf(key)
		}
		resp, err := c.Call(t.Context(), op.Encode(), nil)
		if want := wire.AppendPageEnd([]byte{byte(wire.StatusOK)}, nil); err != nil || !slices.Equal(resp, want) {
			t.Errorf("%q: got %q, %v", bounds, resp, err)
		}
	}
}

// testMatrix sends every kind of request as every kind of caller.
func (d *deployment) testMatrix(t *testing.T) {
	checkpoint := filepath.Join(t.TempDir(), "checkpoint")
	samples := append(dataSamples(), adminSamples(checkpoint)...)
	for kind := wire.KindPing; kind < wire.Kinds; kind++ {
		if !slices.ContainsFunc(samples, func(s sample) bool { return wire.Kind(s.req[0]) == kind }) {
			t.Errorf("there is no sample of the kind %s", kind)
		}
	}
	for _, caller := range []struct {
		name string
		has  needs
	}{{"anonymous", 0}, {"revoked", 0}, {"other", needsUser}, {"reader", needsUser | needsRead},
		{"writer", needsUser | needsWrite}, {"app", needsUser | needsRead | needsWrite}, {"root", 0xff}} {
		c, want := d.connect(t, d.tokens[caller.name]), wire.ErrDenied
		if caller.has == 0 {
			want = wire.ErrUnauthenticated
		}
		if caller.name == "revoked" {
			check(t, refusal(t, c, samples[0].req))
			d.change(t, access.Change{Do: access.RemoveUser, Name: "revoked"})
		}
		before := d.state(t, checkpoint)
		for _, s := range samples {
			if s.needs&^caller.has == 0 {
				continue
			}
			if got := refusal(t, c, s.req); got != want {
				t.Errorf("%s, %s %q: got %v, want %v", caller.name, wire.Kind(s.req[0]), s.req, got, want)
			}
		}
		if after := d.state(t, checkpoint); after != before {
			t.Errorf("refused requests of %s changed\n%sto\n%s", caller.name, before, after)
		}
		for _, s := range samples {
			if s.harmless != nil {
				s.req = s.harmless
			}
			if s.needs&^caller.has != 0 {
				continue
			}
			if got := refusal(t, c, s.req); got != nil {
				t.Errorf("%s, %s %q: %v", caller.name, wire.Kind(s.req[0]), s.req, got)
			}
		}
		if isChanged := d.state(t, checkpoint) != before; isChanged != (caller.has&needsWrite != 0) {
			t.Errorf("allowed requests of %s: the state has changed: %v", caller.name, isChanged)
		}
	}
}

// testRestrictedClient checks that a user with one prefix can use all of a ClusterClient.
func (d *deployment) testRestrictedClient(t *testing.T) {
	c, err := d.dial(t, d.tokens["other"])
	check(t, err)
	ctx := t.Context()
	var pairs []client.Pair
	for i := range 40 {
		pairs = append(pairs, client.Pair{Key: fmt.Appendf(nil, "app2/%d", i), Value: []byte("v")})
	}
	check(t, c.PutAll(ctx, pairs, client.WriteOptions{Level: client.All}, func(int) {}))
	if differing, err := c.CompareAll(ctx, pairs); len(differing) > 0 || err != nil {
		t.Errorf("CompareAll: %v, %v", differing, err)
	}
	found := 0
	count := func([]byte, [][]byte) error { found++; return nil }
	check(t, c.Scan(ctx, []byte("app2/"), []byte("app20"), 0, client.ReadOptions{Level: client.One}, count))
	err = c.Scan(ctx, nil, nil, 0, client.ReadOptions{}, count)
	if found != len(pairs) || !errors.Is(err, client.ErrDenied) {
		t.Errorf("found %d keys; a scan of all keys: %v", found, err)
	}

	// A range whose bounds are equal or reversed needs no permission, so it must have no keys.
	found = 0
	for _, upper := range []string{"private/{t}", "private/{t"} {
		check(t, c.ScanPartitions(ctx, []ring.Partition{ring.PartitionOf([]byte("{t}"))}, []byte("private/{t}"),
			[]byte(upper), 0, client.ReadOptions{}, func([]byte, client.Values) error { found++; return nil }))
	}
	if found > 0 {
		t.Errorf("an empty range has %d keys", found)
	}

	// All keys share a multi-key request, in which only the forbidden one fails.
	keys := [][]byte{[]byte("app2/{t}1"), []byte("secret/{t}"), []byte("app2/{t}2")}
	var writes []client.Write
	for _, key := range keys {
		writes = append(writes, client.Write{Key: key, Value: key})
	}
	results := make([]string, len(keys))
	c.PutEach(ctx, writes, func(i int, _ client.Written, err error) {
		results[i] = fmt.Sprint(errors.Is(err, client.ErrDenied))
	})
	c.GetEach(ctx, keys, client.ReadOptions{}, func(i int, v client.Values, err error) {
		results[i] += fmt.Sprintf(" %v %s", errors.Is(err, client.ErrDenied), v.All)
	})
	want := []string{"false false [app2/{t}1]", "true true []", "false false [app2/{t}2]"}
	if !slices.Equal(results, want) {
		t.Errorf("got %q, want %q", results, want)
	}
	if v, err := d.nodes[0].Client().Get(ctx, keys[1], client.ReadOptions{}); len(v.All) > 0 || err != nil {
		t.Errorf("the denied key has %q, %v", v.All, err)
	}
}

// testRefusedClient checks that a client reports a refusal at once, and as a definite error.
func (d *deployment) testRefusedClient(t *testing.T) {
	guard := d.nodes[0].current.Load().Guard
	for _, token := range []string{"", "malformed", access.NewToken()} {
		before := guard.FailedLogins()["native"]
		_, err := d.dial(t, token)
		if failed := guard.FailedLogins()["native"] - before; !errors.Is(err, client.ErrUnauthenticated) ||
			failed != uint64(min(len(token), 1)) {
			t.Errorf("token %q: %v after %d failed logins", token, err, failed)
		}
	}
	c, err := d.dial(t, d.tokens["writer"])
	check(t, err)
	write := func() error {
		_, err := c.Put(t.Context(), []byte("app/k"), nil, client.WriteOptions{})
		return err
	}
	check(t, write())
	d.change(t, access.Change{Do: access.RotateToken, Name: "writer", Token: access.HashToken(access.NewToken())})
	if err := write(); !errors.Is(err, client.ErrUnauthenticated) || errors.Is(err, client.ErrInDoubt) {
		t.Errorf("write with a replaced token: %v", err)
	}
}

// testConversion checks that the operator token and the tokens of users outlive a conversion.
func (d *deployment) testConversion(t *testing.T) {
	s := d.nodes[0]
	token, err := netquic.ReadToken(OperatorTokenPath(s.current.Load().Config.Dir))
	check(t, err)
	operator := client.NewClient(d.connect(t, token), netquic.ErrInDoubt)
	_, err = operator.Convert(t.Context(), "n1", false)
	check(t, err)
	await(t, "the conversion", func() bool { return s.current.Load().Cluster != nil })
	check(t, operator.Flush(t.Context()))
	put(t, s, "private/after")
	read := (&wire.Op{Kind: wire.KindRead, Key: []byte("app/{t}a")}).Encode()
	for user, want := range map[string]error{"": wire.ErrUnauthenticated, "other": wire.ErrDenied, "app": nil} {
		if got := refusal(t, d.connect(t, d.tokens[user]), read); got != want {
			t.Errorf("user %q: got %v, want %v", user, got, want)
		}
	}
}

func TestAudienceWithoutUsers(t *testing.T) {
	member := &servedNode{cluster: new(cluster.Cluster)}
	for _, c := range []struct {
		config Config
		node   *servedNode
		want   gate.Audience
	}{
		{Config{Listen: anyPort}, &servedNode{}, gate.Everyone},
		{Config{Listen: anyPort}, member, gate.Everyone},
		{Config{Listen: ":7400"}, &servedNode{}, gate.OperatorOnly},
		{Config{Listen: ":7400"}, member, gate.CertificateHolders},
		{Config{Listen: ":7400", InsecureAnyClient: true}, member, gate.Everyone},
	} {
		if got := (&settings{Config: c.config}).newGate(c.node, "").Unprotected; got != c.want {
			t.Errorf("%+v, member %v: got %d, want %d", c.config, c.node == member, got, c.want)
		}
	}
}

func TestOperatorToken(t *testing.T) {
	t.Parallel()
	c := Config{Dir: t.TempDir(), Listen: anyPort}
	path := OperatorTokenPath(c.Dir)
	restart := func() string {
		check(t, open(t, c).Close())
		token, err := netquic.ReadToken(path) // it also checks the mode
		check(t, errors.Join(err, access.CheckToken(token)))
		return token
	}
	first := restart()
	if restart() != first {
		t.Error("a restart replaced the token")
	}
	check(t, os.Chmod(path, 0o644))
	second := restart()
	check(t, os.Truncate(path, 10))
	if third := restart(); second == first || third == second {
		t.Error("a readable or truncated token was kept")
	}

	s := open(t, c)
	checkpoint := filepath.Join(t.TempDir(), "checkpoint")
	check(t, s.current.Load().Node.Checkpoint(checkpoint))
	if _, err := os.Stat(OperatorTokenPath(checkpoint)); err == nil {
		t.Error("a checkpoint contains the token")
	}
}

// hangTimeout is the limit for something that should take milliseconds.
const hangTimeout = time.Minute

func await(t *testing.T, what string, isDone func() bool) {
	t.Helper()
	for began := time.Now(); !isDone(); time.Sleep(time.Millisecond) {
		if time.Since(began) > hangTimeout {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}
