package node_test

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	. "kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// ruleTest is a standalone node on a disk that can lose power, with a client.
type ruleTest struct {
	*converter
	c *client.ClusterClient
}

func newRuleTest(t *testing.T, seed uint64) *ruleTest {
	r := &ruleTest{converter: &converter{t: t, rng: rand.New(rand.NewPCG(seed, 1)), disk: vfs.NewMem()}}
	r.open()
	r.connect()
	return r
}

// connect creates a client of the current node.
func (r *ruleTest) connect() {
	node, db := r.node, r.db
	c := client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) {
		return &testnode.Direct{Node: node}, nil
	},
		wire.ErrInDoubt)
	r.t.Cleanup(func() { _ = errors.Join(c.Close(), db.Close()) })
	r.c = c
}

func (r *ruleTest) restart() {
	r.cutPower()
	r.connect()
}

func (r *ruleTest) must(_ any, err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

func (r *ruleTest) set(bucket, rule string) (wire.ClusterMembers, error) {
	return r.c.MembersOrSelf(r.t.Context(), &ring.Change{Do: ring.Bucket, Bucket: bucket, Rule: rule}, false)
}

func (r *ruleTest) wantRules(want string) {
	r.t.Helper()
	if m, err := r.c.MembersOrSelf(r.t.Context(), nil, false); err != nil || m.Buckets != want {
		r.t.Fatalf("the rules are %q, want %q; error: %v", m.Buckets, want, err)
	}
}

func (r *ruleTest) put(key string) {
	r.t.Helper()
	r.must(r.c.Put(r.t.Context(), []byte(key), []byte("7"), client.WriteOptions{}))
}

func TestStandaloneNodeValidatesRules(t *testing.T) {
	r := newRuleTest(t, 0)
	hasRecord := func() bool { _, err := r.db.Get(standalone.ConversionKey); return err == nil }
	for _, key := range []string{"a/1", "a/2", "ab/1", "b/1", "c"} {
		r.put(key)
	}
	for _, c := range []struct{ bucket, rule, reason string }{
		{"a", "linearizable", `the key "a/1"`},
		{"", "linearizable", `the key "c"`},
		{"atomic", "siblings", "always linearizable"},
		{"a/b", "lww", "slash"},
		{"a,b", "lww", "must not contain"},
		{"a", "newest", "invalid bucket rule"},
		{strings.Repeat("n", ring.MaxBucketsBytes), "lww", "more than the limit"},
	} {
		_, err := r.set(c.bucket, c.rule)
		if e, ok := errors.AsType[*ring.ChangeError](err); !ok || !strings.Contains(e.Reason, c.reason) {
			t.Errorf("%.10s=%s: %v", c.bucket, c.rule, err)
		}
	}
	r.must(r.set("a", "siblings"))
	r.must(r.c.MembersOrSelf(t.Context(), &ring.Change{Do: ring.Bucket, Bucket: "a", Rule: "lww"}, true))
	r.wantRules("atomic=linearizable")
	if hasRecord() {
		t.Error("a record was stored although no rule changed")
	}
	r.must(r.c.Delete(t.Context(), []byte("c"), client.WriteOptions{}))
	r.must(r.set("", "linearizable"))
	r.must(r.set("c", "linearizable"))
	r.must(r.set("c", "lww"))
	r.restart()
	r.wantRules("=linearizable,atomic=linearizable,c=lww")
	if id := r.node.MemberID(); id != "" {
		t.Errorf("the rules were taken for a conversion to %s", id)
	}
	r.must(r.set("", "siblings"))
	r.must(r.set("c", "siblings"))
	if hasRecord() {
		t.Error("the record remains although all rules are the defaults")
	}
}

func TestStandaloneLastWriteWins(t *testing.T) {
	r := newRuleTest(t, 0)
	ctx, key := t.Context(), []byte("b/k")
	none, err := r.c.Get(ctx, key, client.ReadOptions{})
	r.must(none, err)
	for _, c := range []struct{ rule, writes, want string }{
		{"siblings", "1 2", "[2 1]"}, {"lww", "", "[2]"}, {"lww", "3 4", "[4]"}, {"siblings", "", "[4]"},
	} {
		r.must(r.set("b", c.rule))
		for value := range strings.FieldsSeq(c.writes) {
			r.must(r.c.Put(ctx, key, []byte(value), client.WriteOptions{Context: none.Context}))
		}
		v, err := r.c.Get(ctx, key, client.ReadOptions{})
		r.must(v, err)
		got := fmt.Sprintf("%s", v.All)
		r.must(nil, r.c.Scan(ctx, nil, nil, 0, client.ReadOptions{}, func(_ []byte, values [][]byte) error {
			got += fmt.Sprintf("%s", values)
			return nil
		}))
		if got != c.want+c.want {
			t.Errorf("%+v: a read and a scan return %s", c, got)
		}
	}
	r.must(r.set("b", "lww"))
	_, err = r.c.Put(ctx, []byte("b/other"), nil, client.WriteOptions{Context: none.Context})
	if !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("the context of another key: %v", err)
	}
}

// TestEveryWriteToALinearizableBucketIsVersioned covers each write path of a standalone node.
func TestEveryWriteToALinearizableBucketIsVersioned(t *testing.T) {
	r := newRuleTest(t, 0)
	r.must(r.set("b", "linearizable"))
	ctx, key := t.Context(), []byte("b/k")
	basic := client.NewClient(&testnode.Direct{Node: r.node}, nil)
	var b lsm.Batch
	b.Put(key, nil)
	last := uint64(1) // the version of a key that was stored without one
	for name, write := range map[string]func() error{
		"put":          func() error { return basic.Put(ctx, key, nil, lsm.Sync) },
		"unsynced put": func() error { return basic.Put(ctx, key, nil, lsm.NoSync) },
		"apply":        func() error { return basic.Apply(ctx, &b, lsm.NoSync) },
		"put all":      func() error { return r.node.PutAll(ctx, []client.Pair{{Key: key}}, client.WriteOptions{}) },
		"batch":        func() error { _, err := r.c.Apply(ctx, &b, client.WriteOptions{}); return err },
		"write": func() error {
			_, err := r.c.Put(ctx, key, nil, client.WriteOptions{TTL: time.Hour})
			return err
		},
	} {
		r.must(nil, write())
		v, err := r.c.Get(ctx, key, client.ReadOptions{})
		if err != nil || v.Version <= last {
			t.Fatalf("%s: version %d after %d; error: %v", name, v.Version, last, err)
		}
		last = v.Version
	}
	r.must(nil, RaiseVersions(r.db))
}

// TestRuleChangeExcludesWrites checks that a concurrent write either prevents the change to
// linearizable or is versioned.
func TestRuleChangeExcludesWrites(t *testing.T) {
	r := newRuleTest(t, 0)
	basic := client.NewClient(&testnode.Direct{Node: r.node}, nil)
	for i := range 100 {
		key := fmt.Appendf(nil, "%d/k", i)
		var wg sync.WaitGroup
		var written error
		wg.Go(func() { written = basic.Put(t.Context(), key, nil, lsm.NoSync) })
		_, refusal := r.set(fmt.Sprint(i), "linearizable")
		wg.Wait()
		v, err := r.c.Get(t.Context(), key, client.ReadOptions{})
		if err = errors.Join(written, err); err != nil || (refusal == nil) != (v.Version > 1) {
			t.Fatalf("%s has version %d; change: %v; error: %v", key, v.Version, refusal, err)
		}
	}
}

// TestRuleIsNotAcknowledgedWithoutSync checks that a failed sync fails the change, and also a retry.
func TestRuleIsNotAcknowledgedWithoutSync(t *testing.T) {
	var isBroken atomic.Bool
	r := &ruleTest{converter: &converter{t: t, disk: vfs.NewMem()}}
	r.fsys = vfs.NewFault(r.disk, func(op vfs.Op) error {
		if isBroken.Load() && op.Kind == vfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	r.open()
	r.connect()
	r.must(r.set("a", "lww"))
	isBroken.Store(true)
	for range 2 {
		if _, err := r.set("b", "linearizable"); err == nil {
			t.Fatal("the change was acknowledged")
		}
	}
}

func TestUndecodableRulesStopWrites(t *testing.T) {
	r := newRuleTest(t, 0)
	r.must(r.set("b", "linearizable"))
	r.put("k")
	r.must(nil, r.db.Put(standalone.ConversionKey, []byte("\x00\x00\x00\x03b=x"), lsm.Sync))
	r.restart()
	_, listed := r.c.MembersOrSelf(t.Context(), nil, false)
	_, written := r.c.Put(t.Context(), []byte("b/k"), nil, client.WriteOptions{})
	basic := client.NewClient(&testnode.Direct{Node: r.node}, nil).Put(t.Context(), []byte("b/k"), nil, lsm.NoSync)
	for _, err := range []error{listed, written, basic, r.node.Store().StartConversion(t.Context(), "n1", nil)} {
		if err == nil || !strings.Contains(err.Error(), "bucket rules") {
			t.Errorf("got %v", err)
		}
	}
	r.must(r.c.Get(t.Context(), []byte("k"), client.ReadOptions{}))
}

// TestRulesSurviveConversion sets a rule in every phase of a conversion, including an aborted one.
func TestRulesSurviveConversion(t *testing.T) {
	r := newRuleTest(t, 1)
	ctx := t.Context()
	r.put("z")
	start := func() error { return r.node.Store().StartConversion(ctx, "n1", nil) }
	page := func() error { _, err := r.node.Store().ConvertPage(ctx); return err }
	abort := func() error { return r.node.Store().AbortConversion(nil) }
	steps := []func() error{start, page, abort, page, start, page, page, page}
	versions, want := map[string]uint64{}, ""
	for i, step := range steps {
		bucket := fmt.Sprint(i)
		r.must(r.set(bucket, "linearizable"))
		r.must(r.set("w"+bucket, "linearizable"))
		r.must(r.set("w"+bucket, "lww"))
		r.restart()
		w, err := r.c.PutIf(ctx, []byte(bucket+"/k"), []byte("7"), client.IfAbsent, client.WriteOptions{})
		r.must(w, err)
		versions[bucket+"/k"] = w.Version
		r.put("w" + bucket + "/k")
		r.must(nil, step())
		m, err := r.c.MembersOrSelf(ctx, nil, false)
		r.must(m, err)
		if want = m.Buckets; strings.Count(want, "=") != 1+2*(i+1) {
			t.Fatalf("the rules after step %d are %q", i, want)
		}
	}
	r.becomeMember()
	c, stop := runConverted(t, r.db)
	defer stop()
	r.c = c
	r.wantRules(want)
	for key, version := range versions {
		w, err := r.c.PutIf(ctx, []byte(key), nil, client.IfVersion(version), client.WriteOptions{})
		if err != nil || w.Version <= version {
			t.Errorf("%s: version %d after %d; error: %v", key, w.Version, version, err)
		}
		if v, err := r.c.Get(ctx, []byte("w"+key), client.ReadOptions{}); err != nil || len(v.All) != 1 ||
			v.Version != 0 {
			t.Errorf("w%s: %+v, %v", key, v, err)
		}
	}
}

func TestPlainLayoutHasNoRules(t *testing.T) {
	db, err := lsm.Open("/db", lsm.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	r := &ruleTest{converter: &converter{t: t, db: db, node: New(db, Options{})}}
	r.connect()
	r.put("atomic/k")
	if m, err := r.c.MembersOrSelf(t.Context(), nil, false); err != nil || !m.LegacyLayout || m.Buckets != "" {
		t.Errorf("%+v, %v", m, err)
	}
	if x, err := r.c.Explain(t.Context(), []byte("atomic/k")); err != nil || x.Bucket != "lww" || len(x.Winner) != 1 {
		t.Errorf("%+v, %v", x, err)
	}
	if _, err := r.set("b", "lww"); err == nil || !strings.Contains(err.Error(), "kvd adopt") {
		t.Errorf("got %v", err)
	}
}

// Released programs recognize a standalone node by this error.
func TestMembersFailsOnAStandaloneNode(t *testing.T) {
	r := newRuleTest(t, 0)
	for _, change := range []*ring.Change{nil, {Do: ring.Bucket, Bucket: "b", Rule: "lww"}} {
		if _, err := r.c.Members(t.Context(), change, false); !errors.Is(err, client.ErrNoCluster) {
			t.Errorf("%+v: %v", change, err)
		}
		r.wantRules("atomic=linearizable")
	}
}

func TestRuleChangePurgesExpiredValuesOnlyByATrustedClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRuleTest(t, 0)
		expire := func() {
			r.must(r.c.Put(t.Context(), []byte("b/k"), []byte("v"), client.WriteOptions{TTL: time.Second}))
			time.Sleep(time.Minute)
		}
		expire()
		if _, err := r.set("b", "linearizable"); err == nil || !strings.Contains(err.Error(), "expired key") {
			t.Fatalf("a minute after the start: %v", err)
		}
		time.Sleep(env.ClockGrace)
		r.must(r.set("b", "linearizable"))
		expire()
		r.must(r.set("b", "siblings"))
		if o, err := r.node.Store().Object([]byte("b/k")); err != nil || len(o.Siblings) > 0 {
			t.Errorf("the key has %v, %v", o.Siblings, err)
		}
	})
}

func TestSupersededSiblingStaysHidden(t *testing.T) {
	synctest.Test(t, testSupersededSiblingStaysHidden)
}

func testSupersededSiblingStaysHidden(t *testing.T) {
	r := newRuleTest(t, 0)
	ctx, key := t.Context(), []byte("b/k")
	none, err := r.c.Get(ctx, key, client.ReadOptions{})
	r.must(none, err)
	r.put("b/k")
	r.must(r.c.Put(ctx, key, []byte("new"), client.WriteOptions{Context: none.Context, TTL: time.Minute}))
	r.must(r.set("b", "lww"))
	offline := replication.PairsOf(r.db)
	want := func(want string) {
		t.Helper()
		v, err := r.c.Get(ctx, key, client.ReadOptions{})
		r.must(v, err)
		value, _ := offline.Get(nil, key)
		scanned, it := "", offline.Iter(nil, nil)
		for it.Next() {
			for _, v := range it.Values() {
				scanned += string(v.Value)
			}
		}
		r.must(nil, it.Close())
		if read := bytes.Join(v.All, nil); string(read) != want || string(value) != want || scanned != want {
			t.Errorf("read %q, get %q, scan %q; want %q", read, value, scanned, want)
		}
	}
	want("new")
	if x, err := r.c.Explain(ctx, key); err != nil || len(x.Winner) != 1 || len(x.Replicas[0].Siblings) != 2 {
		t.Errorf("%+v, %v", x, err)
	}
	time.Sleep(time.Hour)
	want("")
	r.must(nil, r.node.Store().Sweep(ctx, func() int64 { return time.Now().UnixMilli() }))
	r.must(r.set("b", "siblings"))
	want("")
}

func TestSalvageRecoversLinearizableRules(t *testing.T) {
	r := newRuleTest(t, 0)
	for _, bucket := range []string{"", "b", "mixed"} {
		r.must(r.set(bucket, "linearizable"))
	}
	for _, key := range []string{"k", "b/k", "mixed/k", "plain/k"} {
		r.put(key)
	}
	before, err := r.c.Get(t.Context(), []byte("b/k"), client.ReadOptions{})
	r.must(nil, errors.Join(err, r.db.Delete(standalone.ConversionKey, lsm.Sync),
		r.db.Delete(replica.RoundKey, lsm.Sync)))
	r.restart()
	r.put("mixed/other")
	r.must(nil, RaiseVersions(r.db))
	r.restart()
	r.wantRules("=linearizable,atomic=linearizable,b=linearizable")
	w, err := r.c.PutIf(t.Context(), []byte("b/k"), nil, client.IfVersion(before.Version), client.WriteOptions{})
	if err != nil || w.Version <= before.Version {
		t.Errorf("version %d after %d; error: %v", w.Version, before.Version, err)
	}
}

// A conversion that is interrupted after it has stored its topology reuses that topology.
func TestRuleIsRefusedOnceATopologyIsStored(t *testing.T) {
	r := newRuleTest(t, 0)
	r.must(nil, replica.SaveTopology(replica.EngineStore{DB: r.db}, []byte("topology"), false))
	_, err := r.set("b", "lww")
	if _, ok := errors.AsType[*ring.ChangeError](err); !ok {
		t.Errorf("got %v", err)
	}
	r.wantRules("atomic=linearizable")
}

// TestRuleChangeDoesNotBlockRequests serves requests while the change waits for its sync.
func TestRuleChangeDoesNotBlockRequests(t *testing.T) {
	var isSlow atomic.Bool
	syncing, resume := make(chan struct{}), make(chan struct{})
	r := &ruleTest{converter: &converter{t: t, disk: vfs.NewMem()}}
	r.fsys = vfs.NewFault(r.disk, func(op vfs.Op) error {
		if op.Kind == vfs.OpSync && isSlow.Swap(false) {
			close(syncing)
			<-resume
		}
		return nil
	})
	r.open()
	r.connect()
	r.put("k")
	isSlow.Store(true)
	changed := make(chan error, 1)
	go func() { _, err := r.set("b", "linearizable"); changed <- err }()
	select {
	case <-syncing:
	case err := <-changed:
		t.Fatalf("the rule change ended without a sync: %v", err)
	}
	ctx := t.Context()
	_, err := r.c.Get(ctx, []byte("k"), client.ReadOptions{})
	err = errors.Join(err, client.NewClient(&testnode.Direct{Node: r.node}, nil).Put(ctx, []byte("k"), nil, lsm.NoSync))
	close(resume)
	r.must(nil, errors.Join(err, <-changed))
}

// TestRequestIsRepeatedAfterRuleChange calls the methods that a request chooses under an earlier rule.
func TestRequestIsRepeatedAfterRuleChange(t *testing.T) {
	r := newRuleTest(t, 0)
	ctx, key, store := t.Context(), []byte("b/k"), r.node.Store()
	if err := store.Change(ctx, key, &cas.Request{IsRead: true}, 1, false); err != standalone.ErrRuleChanged {
		t.Errorf("a change of an unversioned key: %v", err)
	}
	r.must(r.set("b", "linearizable"))
	w := standalone.ExpiringWrite{Write: wire.Write{Key: key}}
	if _, err := store.Replace(ctx, w,
		store.AppendCausalContext(nil, key, nil), 1, lsm.Sync); err != standalone.ErrRuleChanged {
		t.Errorf("a write of a versioned key with a context: %v", err)
	}
}
