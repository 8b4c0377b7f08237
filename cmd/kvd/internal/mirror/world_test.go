package mirror

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// maxLateness is the time after which a request that has been given up can no longer arrive.
const maxLateness = 3 * time.Second

var (
	errLost = errors.New("no response")
	errCut  = errors.New("the link is cut")
)

// site is a standalone node in simulated time. Its client is an administrator, and has no faults.
type site struct {
	side
	t    *testing.T
	node atomic.Pointer[node.Node]
	// isHeld makes recreate keep the feature level of version 1.2.
	isHeld bool

	latency  time.Duration // of the mirrors' requests
	requests atomic.Int64  // of the mirrors
	isCut    atomic.Bool
	// The sizes of the responses to the mirrors, and of their transactions.
	responseBytes, txnBytes atomic.Int64
	// refuses, if set, fails the requests of the mirrors for which it returns true.
	refuses atomic.Pointer[func(kind wire.Kind, key []byte) bool]
}

// world is two sites and the mirror processes between them.
type world struct {
	t              *testing.T
	source, target *site
	prefix         string
	token          string // of the mirror in the target

	mu                       sync.Mutex
	rng                      *rand.Rand
	lossPercent, latePercent int
	late                     sync.WaitGroup
}

func newWorld(t *testing.T, seed uint64, bucket string) *world {
	w := &world{t: t, prefix: bucket + "/", rng: rand.New(rand.NewPCG(seed, 1)), token: access.NewToken()}
	w.source, w.target = w.newSite("source"), w.newSite("target")
	w.source.latency, w.target.latency = 80*time.Millisecond, 2*time.Millisecond
	w.addUsers()
	t.Cleanup(w.late.Wait)
	return w
}

func (w *world) newSite(name string) *site {
	s := &site{t: w.t}
	s.side = side{w.connect(&link{site: s}), name}
	s.recreate(w.prefix)
	return s
}

// recreate replaces the node with an empty one.
func (s *site) recreate(prefix string) {
	open := storetest.Node
	if s.isHeld {
		open = storetest.HeldNode
	}
	node := open(s.t)
	ctx, stop := context.WithCancel(context.Background())
	done := make(chan struct{})
	go func() { node.PurgeExpired(ctx); close(done) }()
	s.t.Cleanup(func() { stop(); <-done })
	s.node.Store(node)
	s.change(ring.Change{Do: ring.Bucket, Bucket: "lww", Rule: "lww"})
	s.setFeed(prefix, "1m")
}

func (s *site) setFeed(prefix, retention string) {
	s.change(ring.Change{Do: ring.Configure,
		Settings: ring.Settings{ring.FeedSetting(string(ring.BucketOf([]byte(prefix)))): retention}})
}

func (s *site) change(c ring.Change) { s.must(s.MembersOrSelf(s.t.Context(), &c, false)) }

func (s *site) changeUsers(c access.Change) { s.must(s.Users().Change(s.t.Context(), c)) }

func (w *world) addUsers() {
	w.target.changeUsers(access.Change{Do: access.AddUsers, Users: []access.NewUser{
		{Name: "root", Admin: true, Token: access.HashToken(access.NewToken())},
		{Name: "mirror", Token: access.HashToken(w.token), Grants: []access.Grant{
			{Prefix: []byte(w.prefix), Rights: access.Read | access.Write},
			{Prefix: []byte(recordBucket), Rights: access.Read | access.Write}}}}})
	w.target.changeUsers(access.Change{Do: access.Enable})
}

func (s *site) must(_ any, err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *site) put(key, value string) {
	s.t.Helper()
	s.must(s.Put(s.t.Context(), []byte(key), []byte(value), client.WriteOptions{}))
}

func (s *site) get(key string) client.Values {
	s.t.Helper()
	v, err := s.Get(s.t.Context(), []byte(key), client.ReadOptions{})
	s.must(nil, err)
	return v
}

// contents describes the values of each key, with their expiry times.
func (s *site) contents(prefix string) map[string]string {
	all := map[string]string{}
	s.must(nil, s.ScanValues(s.t.Context(), []byte(prefix), []byte(prefix+"\xff"), 0, client.ReadOptions{},
		func(key []byte, v client.Values) error {
			var values []string
			for _, value := range valuesOf(v, time.Time{}) {
				values = append(values, fmt.Sprint(string(value.data), " ", value.expires))
			}
			slices.Sort(values)
			all[string(key)] = fmt.Sprint(values)
			return nil
		}))
	return all
}

func (w *world) wantEqual() {
	w.t.Helper()
	if source, target := w.source.contents(w.prefix), w.target.contents(w.prefix); !maps.Equal(source, target) {
		w.t.Fatalf("the sides differ:\nsource %.2000s\ntarget %.2000s", fmt.Sprint(source), fmt.Sprint(target))
	}
}

func (w *world) draw(n int) int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.rng.IntN(n)
}

func (w *world) setFaults(lossPercent, latePercent int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.lossPercent, w.latePercent = lossPercent, latePercent
}

func (w *world) connect(l *link) *client.ClusterClient {
	c := client.NewClusterClient([]string{"node"}, func(string) (client.Caller, error) { return l, nil }, errLost)
	w.t.Cleanup(func() { _ = c.Close() })
	return c
}

// link is the transport to a site. That of a mirror checks its right to write, as a server does,
// and then loses or delays some requests.
type link struct {
	site  *site
	world *world // nil for an administrator
}

func (*link) Close() error { return nil }

func (l *link) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	w, s := l.world, l.site
	if w == nil {
		return s.node.Load().Call(ctx, req, dst)
	}
	s.requests.Add(1)
	time.Sleep(s.latency)
	if s.isCut.Load() || ctx.Err() != nil {
		return nil, errCut
	}
	if op, _ := wire.DecodeOp(req); op.Txn != nil {
		s.txnBytes.Add(op.Txn.Size())
	}
	node := s.node.Load()
	session, _ := node.Guard().Login("test", "", access.Credentials{Token: w.token})
	kind := wire.Kind(req[0])
	isWrite := slices.Contains([]wire.Kind{wire.KindWrite, wire.KindMultiWrite, wire.KindChange,
		wire.KindTransact}, kind)
	var denied error
	isRefused := false
	for _, key := range keysOf(req) {
		if refuses := s.refuses.Load(); refuses != nil && (*refuses)(kind, key) {
			isRefused = true
		}
		if isWrite && denied == nil {
			denied = session.Allow(access.Write, key)
		}
	}
	if isRefused {
		return nil, errCut
	}
	if denied != nil {
		return wire.AppendError(dst, denied), nil
	}
	w.mu.Lock()
	fate, loss, late := w.rng.IntN(100), w.lossPercent, w.latePercent
	w.mu.Unlock()
	switch {
	case fate < loss/2:
		return nil, errLost
	case fate < loss:
		_, _ = node.Call(ctx, req, nil)
		return nil, errLost
	case fate < loss+late && isWrite:
		req = bytes.Clone(req)
		w.late.Go(func() {
			time.Sleep(time.Duration(w.draw(int(maxLateness/time.Millisecond))) * time.Millisecond)
			_, _ = node.Call(context.Background(), req, nil)
		})
		return nil, errLost
	}
	response, err := node.Call(access.NewContext(ctx, session), req, dst)
	s.responseBytes.Add(int64(len(response)))
	return response, err
}

// keysOf returns the keys of a read or a write.
func keysOf(req []byte) (keys [][]byte) {
	if op, err := wire.DecodeOp(req); err == nil && len(op.Key) > 0 {
		return [][]byte{op.Key}
	}
	_ = wire.EachRequest(req, func(element []byte) error {
		keys = append(keys, keysOf(element)...)
		return nil
	})
	return keys
}

func (w *world) newMirror() *mirror {
	return &mirror{name: "dr", prefix: []byte(w.prefix), log: slog.New(slog.DiscardHandler),
		metrics: NewMetrics("dr"), source: side{w.connect(&link{w.source, w}), "source"},
		target: side{w.connect(&link{w.target, w}), "target"}}
}

// process is a running mirror.
type process struct {
	cancel func()
	done   chan struct{}
	err    error
}

func (w *world) start(m *mirror) *process {
	ctx, cancel := context.WithCancel(context.Background())
	p := &process{cancel: cancel, done: make(chan struct{})}
	go func() { p.err = m.run(ctx); close(p.done) }()
	w.t.Cleanup(p.crash)
	return p
}

// crash ends the process. It sends no further request, and saves nothing.
func (p *process) crash() {
	p.cancel()
	<-p.done
}

// await runs kvd mirror wait.
func (w *world) await() {
	w.t.Helper()
	ctx, cancel := context.WithTimeout(w.t.Context(), 2*time.Minute)
	defer cancel()
	var last *record
	for _, err := loadRecord(ctx, w.target.side, "dr"); errors.Is(err, errNoRecord); {
		time.Sleep(time.Second)
		_, err = loadRecord(ctx, w.target.side, "dr")
	}
	if _, err := await(ctx, w.target.side, "dr", func(r *record) { last = r }); err != nil {
		w.t.Fatalf("%v; the last record is %+v", err, last)
	}
}

func (w *world) record() *record {
	w.t.Helper()
	r, err := inspect(w.t.Context(), w.target.side, "dr")
	w.target.must(nil, err)
	return r
}
