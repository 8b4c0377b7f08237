package systemtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// TestOperatorLosesNoWrite restarts, replaces, wipes, restores, joins and removes real nodes in a
// seeded order while clients write. The operator takes the next step as soon as /readyz of every node and kvd
// health allow it, and looks at nothing else. No acknowledged write may be lost.
func TestOperatorLosesNoWrite(t *testing.T) {
	systemTest(t)
	if !testform.IsLong() && *budget == 0 {
		t.Skip("real processes for about a minute: set KVD_TEST_LONG or -budget")
	}
	t.Parallel()
	o := newOperator(t, drawSeed(t))
	w := newOperatorWriters(o)
	o.writers = w
	w.preload(1000)
	w.start()
	defer w.stop()
	steps := []func(){o.wipeAll, o.replace, o.restoreAll, o.restoreOne, o.join, o.remove, o.outage}
	for began := time.Now(); ; {
		for _, i := range o.rng.Perm(len(steps)) {
			steps[i]()
		}
		if time.Since(began) >= *budget {
			break
		}
	}
	w.stop()
	w.check()
}

// operator runs a cluster of processes the way an orchestrator would.
type operator struct {
	*kvdtest.Cluster
	t       *testing.T
	rng     *rand.Rand
	writers *operatorWriters
	list    string // the --cluster list; empty if the first node bootstrapped alone
	created int
	backups int
	began   time.Time

	mu    sync.Mutex // the writers read the addresses
	nodes []*kvdtest.Member
}

const operatorTimeout = 3 * time.Minute // for what takes seconds on an idle machine

func newOperator(t *testing.T, seed uint64) *operator {
	o := &operator{Cluster: kvdtest.NewCluster(t), t: t, rng: rand.New(rand.NewPCG(seed, 39)), began: time.Now()}
	o.Flags = append([]string{"--http", "off"}, smallMemory...)
	o.StartTimeout = operatorTimeout
	var list []string
	for range 3 {
		n := o.add()
		list = append(list, n.ID+"="+n.Addr)
	}
	if o.rng.IntN(2) == 0 {
		o.list = strings.Join(list, ",")
	}
	if o.list != "" {
		start := func(i int) error { return o.Start(o.nodes[i], o.listFlags()...) }
		if err := testform.Together(len(o.nodes), start); err != nil {
			t.Fatal(err)
		}
	} else {
		o.start(o.nodes[0])
		for _, n := range o.nodes[1:] {
			o.start(n, "--join", o.nodes[0].Addr)
		}
	}
	o.gate("bootstrap with the list %q", o.list)
	return o
}

func (o *operator) listFlags() []string {
	return []string{"--cluster", o.list, "--buckets", "atomic=linearizable"}
}

func (o *operator) add() *kvdtest.Member {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.created++
	n := o.Add(fmt.Sprint("n", o.created))
	o.nodes = append(o.nodes, n)
	return n
}

func (o *operator) forget(n *kvdtest.Member) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.nodes = slices.DeleteFunc(o.nodes, func(x *kvdtest.Member) bool { return x == n })
}

// addrs returns the addresses of all nodes but one, which may be nil.
func (o *operator) addrs(except *kvdtest.Member) (addrs []string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, n := range o.nodes {
		if n != except {
			addrs = append(addrs, n.Addr)
		}
	}
	return addrs
}

func (o *operator) anyNode() *kvdtest.Member { return o.nodes[o.rng.IntN(len(o.nodes))] }

func (o *operator) start(n *kvdtest.Member, flags ...string) {
	o.t.Helper()
	if err := o.Start(n, flags...); err != nil {
		o.t.Fatal(err)
	}
}

func (o *operator) kvd(args ...string) error { return o.Run(strings.Join(o.addrs(nil), ","), args...) }

// await repeats try until it succeeds.
func (o *operator) await(what string, try func() error) {
	o.t.Helper()
	if err := kvdtest.Retry(operatorTimeout, try); err != nil {
		o.t.Fatalf("%s: after %v: %v", what, operatorTimeout, err)
	}
	o.t.Logf("%5.1fs %s", time.Since(o.began).Seconds(), what)
}

// run repeats a command until it succeeds.
func (o *operator) run(args ...string) {
	o.t.Helper()
	o.await("kvd "+strings.Join(args, " "), func() error {
		err := o.kvd(args...)
		if err != nil && strings.Contains(err.Error(), "is not a member") { // an earlier attempt has removed it
			return nil
		}
		return err
	})
}

// checkHealth fails if /readyz or kvd health does. The operator uses no other information.
func (o *operator) checkHealth() error {
	for _, n := range o.nodes {
		resp, err := http.Get("http://" + n.Ready.Admin + "/readyz")
		if err != nil {
			return err
		}
		resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return errors.New(n.ID + " is not ready")
		}
	}
	return o.kvd("health")
}

func (o *operator) gate(format string, args ...any) {
	o.t.Helper()
	o.await(fmt.Sprintf(format, args...), o.checkHealth)
}

// startEmpty starts a node that has lost its disk: by the original list while that names it and
// another member, or else by joining.
func (o *operator) startEmpty(n *kvdtest.Member) {
	isListed := func(addr string) bool { return strings.Contains(o.list, addr) }
	if o.rng.IntN(2) == 0 && isListed(n.Addr) && slices.ContainsFunc(o.addrs(n), isListed) {
		o.start(n, o.listFlags()...)
		return
	}
	o.start(n, "--join", strings.Join(o.addrs(n), ","))
}

// wipeAll restarts each node in turn with an empty disk.
func (o *operator) wipeAll() {
	for _, i := range o.rng.Perm(len(o.nodes)) {
		n := o.nodes[i]
		o.Wipe(n)
		o.startEmpty(n)
		o.gate("wipe %s", n.ID)
	}
}

// outage stops a node while writes go on, and wipes another one as soon as the gate allows it.
func (o *operator) outage() {
	order := o.rng.Perm(len(o.nodes))
	stopped, wiped := o.nodes[order[0]], o.nodes[order[1]]
	stopped.Kill()
	before := o.writers.count()
	o.await("writes without "+stopped.ID, func() error {
		if o.writers.count() < before+20 {
			return errors.New("too few writes are acknowledged")
		}
		return nil
	})
	o.start(stopped)
	o.gate("restart %s", stopped.ID)
	o.Wipe(wiped)
	o.startEmpty(wiped)
	o.gate("wipe %s", wiped.ID)
}

// replace replaces a dead or a running node with a new one.
func (o *operator) replace() {
	old, isDead := o.anyNode(), o.rng.IntN(2) == 0
	if isDead {
		o.Wipe(old)
	}
	o.forget(old)
	defer old.Kill()
	n := o.add()
	o.start(n, "--join", strings.Join(o.addrs(n), ","), "--replace", old.ID)
	o.gate("replace %s (dead: %v) by %s", old.ID, isDead, n.ID)
}

func (o *operator) join() {
	n := o.add()
	o.start(n, "--join", strings.Join(o.addrs(n), ","))
	o.gate("join %s", n.ID)
}

// remove removes a dead or a running node. At least three nodes remain.
func (o *operator) remove() {
	if len(o.nodes) == 3 {
		o.join()
	}
	n, isDead := o.anyNode(), o.rng.IntN(2) == 0
	args := []string{"node", "remove", n.ID, "--yes"}
	if isDead {
		o.Wipe(n)
		args = append(args, "--dead")
	}
	o.forget(n)
	defer n.Kill()
	o.run(args...)
	o.gate("remove %s (dead: %v)", n.ID, isDead)
}

func (o *operator) backUp() (url string) {
	o.backups++
	url = "file://" + o.Path(fmt.Sprint("backup", o.backups))
	o.run("backup", url)
	return url
}

func (o *operator) restoreDisk(n *kvdtest.Member, url string) {
	o.Wipe(n)
	o.run("restore", url, "--node", n.ID, "--data", n.Data)
}

// restoreAll restores the whole cluster from a backup, and runs kvd node recover if kvd health asks
// for it. The writers pause before the backup, because a restore discards later writes.
func (o *operator) restoreAll() {
	o.writers.stop()
	url := o.backUp()
	for _, n := range o.nodes {
		n.Kill()
	}
	for _, n := range o.nodes {
		o.restoreDisk(n, url)
	}
	for _, n := range o.nodes {
		o.start(n)
	}
	o.writers.start()
	o.await("restore all nodes", func() error {
		err := o.checkHealth()
		if err != nil && strings.Contains(err.Error(), "run kvd node recover") {
			err = errors.Join(err, o.kvd("node", "recover", "--yes"))
		}
		return err
	})
}

// restoreOne replaces the disk of one node with an outdated backup, against the advice of the
// manual. If the cluster rejects that disk, the node exits and is restarted empty.
func (o *operator) restoreOne() {
	n, url := o.anyNode(), o.backUp()
	o.restoreDisk(n, url)
	isRejected := o.Start(n) != nil
	o.await("restore "+n.ID+" alone", func() error {
		if isRejected || n.HasExited() {
			isRejected = false
			o.Wipe(n)
			o.start(n, "--join", strings.Join(o.addrs(n), ","))
		}
		return o.checkHealth()
	})
}

// operatorWriters write distinct ordinary and linearizable keys, and remember the acknowledged ones.
// Nothing reads them before the end, because a read would repair what a replica lacks.
type operatorWriters struct {
	o       *operator
	cancel  context.CancelFunc
	running sync.WaitGroup

	mu    sync.Mutex
	next  int
	acked map[string][][]byte // by prefix
}

var operatorPrefixes = []string{"plain/", "atomic/"}

func newOperatorWriters(o *operator) *operatorWriters {
	return &operatorWriters{o: o, cancel: func() {}, acked: map[string][][]byte{}}
}

func (w *operatorWriters) connect() *client.ClusterClient { return w.o.Client(nil, w.o.addrs(nil)...) }

func (w *operatorWriters) newKey(prefix string) []byte {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.next++
	return fmt.Append(nil, prefix, w.next)
}

func (w *operatorWriters) acknowledge(prefix string, key []byte) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.acked[prefix] = append(w.acked[prefix], key)
}

func (w *operatorWriters) count() (acknowledged int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, keys := range w.acked {
		acknowledged += len(keys)
	}
	return acknowledged
}

func (w *operatorWriters) preload(n int) {
	c := w.connect()
	defer c.Close()
	for _, prefix := range operatorPrefixes {
		var pairs []client.Pair
		for range n {
			key := w.newKey(prefix)
			pairs = append(pairs, client.Pair{Key: key, Value: key})
			w.acknowledge(prefix, key)
		}
		w.o.await("preload "+prefix, func() error {
			return c.PutAll(w.o.t.Context(), pairs, client.WriteOptions{}, nil)
		})
	}
}

func (w *operatorWriters) start() {
	var ctx context.Context
	ctx, w.cancel = context.WithCancel(w.o.t.Context())
	for _, prefix := range operatorPrefixes {
		w.running.Go(func() {
			c := w.connect()
			defer c.Close()
			for cli.Sleep(ctx, 20*time.Millisecond) {
				key := w.newKey(prefix)
				attempt, cancel := context.WithTimeout(ctx, 2*time.Second)
				if _, err := c.Put(attempt, key, key, client.WriteOptions{}); err == nil {
					w.acknowledge(prefix, key)
				}
				cancel()
			}
		})
	}
}

func (w *operatorWriters) stop() {
	w.cancel()
	w.running.Wait()
}

func (w *operatorWriters) check() {
	c := w.connect()
	defer c.Close()
	for _, prefix := range operatorPrefixes {
		keys := w.acked[prefix]
		var found []client.Values
		w.o.await(fmt.Sprintf("read %d keys in %s", len(keys), prefix), func() (err error) {
			found, err = c.GetAll(w.o.t.Context(), keys, client.ReadOptions{Strict: true})
			return err
		})
		var lost []string
		for i, key := range keys {
			if len(found[i].All) != 1 || string(found[i].All[0]) != string(key) {
				lost = append(lost, string(key))
			}
		}
		if len(lost) > 0 {
			w.o.t.Errorf("%d of %d acknowledged keys are lost, first %q", len(lost), len(keys), lost[0])
		}
	}
}
