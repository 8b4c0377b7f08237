package frontendtest

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// The failover matrix runs each operation in many trials, which have their own keys and run
// concurrently. One node, the victim, leads the partitions of these keys, and fails.

const (
	victim   = 0
	replicas = 3
	// longestFailover limits the time that an operation takes during a fault.
	longestFailover = 2 * time.Second
	// longestTakeover limits the time of a further command, once the nodes know of the fault.
	longestTakeover = 150 * time.Millisecond
	// faultTime is long enough for the victim's connections to time out.
	faultTime = idleTimeout + 2*time.Second
)

// matrix is a cluster in which one fault occurs.
type matrix struct {
	*simCluster
	rng           *rand.Rand
	trials        int // the number in the latest key prefix
	isBusy        [ring.Partitions]bool
	goClients     map[bool][]*client.ClusterClient // by isPinned and by their seed
	calls         sync.WaitGroup                   // of the Go clients
	isUnreachable []atomic.Bool                    // for the Go clients
	recovered     chan struct{}
	grace         time.Duration // see nodeFault

	mu       sync.Mutex
	buckets  map[bucketAt]*frontEnds
	problems map[string]string // the first of each operation
}

type bucketAt struct {
	*process
	bucket string
}

func newMatrix(t *testing.T, nodes int, hasFeed bool) *matrix {
	c := &simCluster{t: t, inject: noFaults, net: simnet.New(1), processes: make([]*process, nodes),
		hasDiskFaults: true, isVictimNearest: nodes > replicas,
		adjustEngine: func(o *lsm.Options) { o.MemtableBytes = 256 << 20 }}
	m := &matrix{simCluster: c, rng: rand.New(rand.NewPCG(testform.Seed(t), 0)), recovered: make(chan struct{}),
		goClients: map[bool][]*client.ClusterClient{}, buckets: map[bucketAt]*frontEnds{},
		problems: map[string]string{}, isUnreachable: make([]atomic.Bool, nodes)}
	t.Cleanup(m.calls.Wait)
	c.bootstrap()
	t.Cleanup(func() {
		for _, f := range m.buckets {
			if err := f.close(); err != nil {
				t.Error(err)
			}
		}
	})
	for node := range c.processes {
		for _, isPinned := range []bool{false, true} {
			m.goClients[isPinned] = append(m.goClients[isPinned], m.newGoClient(node, isPinned))
		}
	}
	if hasFeed {
		feed := ring.Settings{ring.FeedSetting(feedBucket): "24h"}
		if err := c.process(0).node.Configure(t.Context(), feed); err != nil {
			t.Fatal(err)
		}
		time.Sleep(5 * time.Second)
	}
	return m
}

// frontEndsOf returns the front ends of a node for a bucket.
func (m *matrix) frontEndsOf(node int, bucket string) *frontEnds {
	p := m.process(node)
	if bucket == atomicBucket {
		return p.frontEnds
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	at := bucketAt{p, bucket}
	if m.buckets[at] == nil {
		m.buckets[at] = startFrontEnds(m.t, frontend.Options{Store: p.store, Cluster: p.node, Bucket: bucket})
	}
	return m.buckets[at]
}

// report fails the test with the first problem of each operation.
func (m *matrix) report() {
	const maxDetails = 4 * maxViolations
	for i, name := range slices.Sorted(maps.Keys(m.problems)) {
		if i == maxDetails && !testing.Verbose() {
			m.t.Errorf("%d more operations have failed; -v lists them", len(m.problems)-i)
			break
		}
		m.t.Errorf("%s\n%s", name, m.problems[name])
	}
}

// trial is one execution of an operation.
type trial struct {
	operation
	m        *matrix
	space    keySpace
	database int
	via      int           // the node that receives the request
	offset   time.Duration // from the beginning or the end of the fault to the request
	when     string

	conn     *connection
	response response
	took     time.Duration
	possible []state // what the keys may hold
	problem  string  // it ends the trial
}

// hasRelays reports whether some nodes are no replicas of a key, and must relay its requests.
func (m *matrix) hasRelays() bool { return len(m.processes) > replicas }

// anyLeader draws the leader of a trial. Nodes 1 and 2 receive the requests, so they cannot lead if they must relay.
func (m *matrix) anyLeader() int {
	if m.hasRelays() {
		return []int{victim, 3, 4}[m.rng.IntN(3)]
	}
	return m.rng.IntN(3)
}

// suits reports whether a partition has the given leader and a replica on the victim. If the cluster has
// relays, via must be one of them, unless it is the victim.
func (m *matrix) suits(part ring.Partition, leader, via int) bool {
	members := m.place.Members
	if m.hasRelays() && via != victim && m.place.Owns(members[via].ID, part) {
		return false
	}
	return m.place.Owners(part)[0] == members[leader].ID && m.place.Owns(members[victim].ID, part)
}

// newTrial chooses keys whose partition suits the given nodes.
func (m *matrix) newTrial(o operation, leader, via int, when string, offset time.Duration) *trial {
	t := &trial{operation: o, m: m, via: via, when: when, offset: offset}
	format := "{k%d}"
	if o.hasSeveralTags || o.isOnOneDatabase {
		format = "k%d-"
	}
	// Commands on one partition wait for each other, which would shift the stage at which the fault
	// strikes. Trials in flight therefore get partitions of their own while there are enough.
	for misses := 0; ; misses++ {
		m.trials++
		t.space.prefix = fmt.Sprintf(format, m.trials)
		part := ring.PartitionOf([]byte(t.bucket + "/" + t.space.word("a")))
		if m.suits(part, leader, via) && (offset > 0 || !m.isBusy[part] || misses > ring.Partitions) {
			m.isBusy[part] = m.isBusy[part] || offset <= 0
			break
		}
	}
	if o.needsOwnBucket() {
		t.bucket += fmt.Sprint("/", m.trials) // to a front end, a bucket is only a prefix
	}
	// There are only 16 such databases. In a cluster with relays, it is possible that none of them suits.
	for i := 0; o.isOnOneDatabase && i < 16; i++ {
		t.database = 16 + (m.trials+i)%16
		if m.suits(ring.PartitionOf(fmt.Append(nil, t.database)), leader, via) {
			break
		}
	}
	t.space.padding, t.space.padded = strings.Repeat("_", o.paddingBytes), []string{"7", "10"}
	if o.start[0].kind > hash {
		t.space.padded = []string{"e", "f"}
	}
	t.start = state{}
	for _, key := range o.keys() {
		*t.start.at(key) = *o.start.at(key)
	}
	return t
}

// fatalf ends the trial. Like Fatalf of a test, it ends the calling goroutine.
func (t *trial) fatalf(format string, args ...any) {
	t.problem = fmt.Sprintf("%s (%v), through node %d: %.600s", t.when, t.offset, t.via, fmt.Sprintf(format, args...))
	t.m.mu.Lock()
	defer t.m.mu.Unlock()
	if name := t.operation.String(); t.m.problems[name] == "" {
		t.m.problems[name] = t.problem
	}
	runtime.Goexit()
}

// concurrently takes a step in all trials that have not failed.
func concurrently(trials []*trial, step func(t *trial)) {
	var all sync.WaitGroup
	for _, t := range trials {
		if t.problem == "" {
			all.Go(func() { step(t) })
		}
	}
	all.Wait()
}

func (t *trial) dial(node int, p protocol) *connection {
	bucket := t.bucket
	switch p {
	case viaBinary:
		p = viaMemcached
	case viaHTTP:
		bucket = atomicBucket // it serves all buckets
	}
	conn := t.m.frontEndsOf(node, bucket).dial(p)
	if conn.space = t.space; t.database != 0 {
		conn.call(fmt.Sprint("SELECT ", t.database))
	}
	return conn
}

func (t *trial) goCall(node int) goCall {
	return newGoCall(context.Background(), t.m.goClients[t.isPinned][node], t.bucket, t.space)
}

// bench returns a bench for the trial's keys, which hold now.
func (t *trial) bench(node int, now state) *bench {
	return &bench{fatalf: t.fatalf, bucket: t.bucket, admin: t.dial(node, viaRedis), now: now, renewed: time.Now()}
}

// write changes the keys from one state to another.
func (t *trial) write(node int, from, to state) {
	b := t.bench(node, from)
	defer b.admin.Close()
	b.restore(to)
	t.possible = []state{to}
}

// connect opens the trial's connection, and makes the requests that must precede the operation.
func (t *trial) connect() {
	if t.protocol == viaGo {
		_, _ = t.goCall(t.via).observe([]string{"a"}) // it learns the ring and the leader
		return
	}
	t.conn = t.dial(t.via, t.protocol)
	if strings.Contains(fmt.Sprint(t.request.commands), "EVALSHA") {
		t.conn.call("SCRIPT LOAD $script")
		t.conn.call("SCRIPT LOAD " + readScript)
	}
	reader := t.conn
	if t.protocol == viaBinary {
		reader = t.dial(t.via, viaMemcached)
		defer reader.Close()
	}
	t.request = (&bench{now: t.start}).prepare(reader, t.request)
}

// execute sends the operation.
func (t *trial) execute() {
	began := time.Now()
	if t.send != nil {
		t.response = response{replies: []reply{t.send(t, t.request)}}
	} else {
		t.response = t.conn.do(t.request)
	}
	if t.took = time.Since(began); t.conn != nil {
		_ = t.conn.Close()
	}
}

func (t *trial) hasSucceeded() bool { return !t.response.has(unknown) && !t.response.has(notExecuted) }

// checkResponse compares the response with the model, and notes what it promises about the keys.
func (t *trial) checkResponse() {
	switch {
	case t.result == "" && !t.hasSucceeded():
		t.request.isAtomic = t.protocol == viaRedis && t.bucket == atomicBucket
		t.possible = t.start.afterRequest(t.request, t.response)
	case t.result == "":
		next := t.start
		for i, c := range t.request.commands {
			if want, got := next.apply(c), t.response.replies[i].text; got != want && got != anyResult {
				t.fatalf("got %v, but the result of %v is %q", t.response, c, want)
			}
		}
		t.possible = []state{next}
	case t.hasSucceeded():
		got := strings.NewReplacer("[", "", "]", "").Replace(t.response.replies[0].text)
		if !regexp.MustCompile("^" + t.result + "$").MatchString(got) {
			t.fatalf("got %q, want %s", got, t.result)
		}
	}
}

// succeed executes the operation, which must return the right result promptly.
func (t *trial) succeed() {
	// The commands of a pipeline run one after another, and each partition may need a new leader.
	limit := longestFailover + t.m.grace
	if !t.request.isMulti {
		limit += time.Duration(max(len(t.request.commands)-1, 0)) * longestTakeover
	}
	if t.execute(); !t.hasSucceeded() || t.took > limit {
		t.fatalf("%v after %v", t.response, t.took)
	}
	t.checkResponse()
}

// checkKeys reads the keys of a write through a node.
func (t *trial) checkKeys(node int) {
	if t.result != "" {
		return
	}
	var now state
	if t.protocol == viaGo {
		var err error
		if now, err = t.goCall(node).observe(t.keys()); err != nil {
			t.fatalf("a read through node %d: %v", node, err)
		}
	} else {
		b := t.bench(node, state{})
		defer b.admin.Close()
		now = b.observe(func(key string) bool { return slices.Contains(t.keys(), key[len(key)-1:]) })
	}
	if !slices.Contains(t.possible, now) {
		t.fatalf("after %v, node %d has %v; want %v", t.response, node, now, t.possible)
	}
}

// begin creates the keys of trials, and connects their clients. It returns at an instant between two
// ticks of the network, so that the time of an operation is the same in every run.
func begin(trials []*trial) {
	concurrently(trials, func(t *trial) {
		t.write(t.via, state{}, t.start)
		t.connect()
	})
	time.Sleep(time.Until(time.Now().Truncate(networkTick).Add(50*networkTick + networkTick/2)))
}

// timedOperation is an operation with the number of network ticks that it takes without a fault.
type timedOperation struct {
	operation
	ticks int
}

// measure runs operations in a healthy cluster, and returns those that it accepts.
func (m *matrix) measure(operations []operation) (all []timedOperation) {
	var trials []*trial
	for i, o := range operations { // few at a time, so that none waits for another
		trials = append(trials, m.newTrial(o, victim, 1, "without a fault", time.Duration(i)*4*networkTick))
	}
	m.strike(nodeFault{strike: func(*matrix) {}}, trials, func(t *trial) {
		if t.execute(); !t.hasSucceeded() && (!t.isOptional || t.response.has(unknown)) {
			t.fatalf("%v", t.response)
		} else if t.hasSucceeded() {
			t.checkResponse()
			t.checkKeys(2)
		}
	})
	for i, t := range trials {
		if t.hasSucceeded() && t.problem == "" {
			all = append(all, timedOperation{operations[i], int((t.took - 1) / networkTick)})
		}
	}
	return all
}

// maxLead is longer than every operation without a fault.
const maxLead = time.Second

// strike runs a step of each trial at its offset from the beginning of a fault.
func (m *matrix) strike(f nodeFault, trials []*trial, step func(t *trial)) {
	m.grace = f.grace
	begin(trials)
	var fault sync.WaitGroup
	fault.Go(func() {
		time.Sleep(maxLead + networkTick/10)
		if f.strike(m); f.lasts > 0 {
			time.Sleep(f.lasts)
			m.recover()
		}
	})
	concurrently(trials, func(t *trial) {
		time.Sleep(maxLead + t.offset)
		step(t)
	})
	fault.Wait()
}

// inFlight returns a trial that the fault strikes the given number of ticks before its end. For 0,
// the operation has taken effect, and its last response is lost.
func (m *matrix) inFlight(o timedOperation, via, ticksLeft int) *trial {
	return m.newTrial(o.operation, victim, via, "in flight", -time.Duration(o.ticks-ticksLeft)*networkTick)
}

// plan returns the trials of an operation that begin before the end of the fault, and after it.
func (m *matrix) plan(o timedOperation, isSample bool) (early, late []*trial) {
	add := func(to *[]*trial, when string, leader, via int) {
		soon := m.rng.Float64() * m.rng.Float64() * m.rng.Float64() // the first moments matter most
		*to = append(*to, m.newTrial(o.operation, leader, via, when, time.Duration(soon*float64(faultTime))))
	}
	survivor, earlier := 1+m.rng.IntN(2), 1+m.rng.IntN(max(o.ticks, 1))
	if o.result == "" {
		early = append(early, m.inFlight(o, survivor, 0))
	}
	choice := m.rng.IntN(3)
	if !isSample || choice == 0 {
		early = append(early, m.inFlight(o, 3-survivor, earlier))
	}
	switch {
	case !isSample:
		for via := range 3 {
			if add(&late, "afterwards", victim, via); via != victim {
				add(&early, "during the fault", victim, via)
			}
		}
	case choice == 1:
		add(&early, "during the fault", m.anyLeader(), survivor) // the victim may be a follower
	case choice == 2:
		add(&late, "afterwards", m.anyLeader(), m.rng.IntN(3))
	}
	return early, late
}

// checkTiming makes sure that the fault has interrupted most of the trials that it was meant to.
func (m *matrix) checkTiming(trials []*trial) {
	interrupted, missed := 0, 0
	for _, t := range trials {
		if t.offset < 0 && t.took > -t.offset {
			interrupted++
		} else if t.offset < 0 {
			missed++
		}
	}
	if missed > 5+interrupted/4 {
		m.t.Errorf("the fault has interrupted %d trials, but %d ended before it", interrupted, missed)
	}
}

// run tries operations before, during and after a fault.
func (m *matrix) run(f nodeFault, operations []timedOperation) {
	var early, late []*trial
	for _, o := range operations {
		isSample := o.isSecondary || f.oneIn > 0 || f.isPartial || !testform.IsLong()
		if m.hasRelays() {
			isSample = !o.isForwardedWrite()
		}
		before, after := m.plan(o, isSample)
		early, late = append(early, before...), append(late, after...)
	}
	var overwrites atomic.Int64
	m.strike(f, early, func(t *trial) {
		t.succeed()
		t.checkKeys(3 - t.via)
		// An attempt that runs late must not undo a later write, even if it only stores a value.
		if t.result == "" && t.offset <= 0 && overwrites.Add(1)%2 == 0 {
			next := t.possible[0]
			next[0] = entry{text, "50", 0}
			t.write(t.via, t.possible[0], next)
		}
	})
	m.checkTiming(early)
	concurrently(late, func(t *trial) { t.write(max(t.via, 1), state{}, t.start) }) // the victim misses these
	if f.lasts == 0 {
		m.recover()
	}
	concurrently(late, func(t *trial) {
		if t.via == victim && t.protocol != viaGo {
			time.Sleep(f.resumesAfter)
		}
		time.Sleep(t.offset)
		t.connect()
		t.succeed()
		t.checkKeys((t.via + 1) % 3)
	})
	time.Sleep(time.Second)
	concurrently(early, func(t *trial) { t.checkKeys(victim) })
	m.t.Logf("%d operations, %d trials", len(operations), len(early)+len(late))
}

// inMatrix runs a test in a new cluster in which every node is a replica of every key.
func inMatrix(t *testing.T, hasFeed bool, test func(m *matrix)) {
	inMatrixOf(t, replicas, hasFeed, test)
}

func inMatrixOf(t *testing.T, nodes int, hasFeed bool, test func(m *matrix)) {
	synctest.Test(t, func(t *testing.T) {
		m := newMatrix(t, nodes, hasFeed)
		test(m)
		m.report()
	})
}

// sampleOf returns about one of n elements.
func sampleOf[T any](rng *rand.Rand, all []T, n int) []T {
	return slices.DeleteFunc(slices.Clone(all), func(T) bool { return rng.IntN(n) != 0 })
}

// deal divides operations among clusters, so that the victim has a partition for each trial in flight.
func deal(operations []timedOperation) [][]timedOperation {
	const perCluster = 300
	parts := make([][]timedOperation, 1+len(operations)/perCluster)
	for i, o := range operations {
		parts[i%len(parts)] = append(parts[i%len(parts)], o)
	}
	return parts
}

// Every data command returns the right result and takes effect once while one node of three fails:
// if the fault strikes in the middle of the command, if the command begins during the fault, and
// afterwards. The default form runs a sample.
func TestEveryCommandSurvivesTheFailureOfOneNode(t *testing.T) {
	t.Parallel()
	// A change feed changes how writes are made, which could hide a fault of the other operations.
	for name, hasFeed := range map[string]bool{"keys": false, "change feed": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			if hasFeed {
				testform.Slow(t)
			}
			all := slices.DeleteFunc(operations(), func(o operation) bool {
				return (o.bucket == feedBucket) != hasFeed
			})
			var timed []timedOperation
			inMatrix(t, hasFeed, func(m *matrix) {
				if !hasFeed {
					all = sampleOf(m.rng, all, testform.Size(40, 10, 1))
				}
				timed = m.measure(all)
			})
			for i, f := range nodeFaults {
				if f.oneIn > 0 && (hasFeed || !testform.IsLong()) {
					continue
				}
				t.Run(f.name, func(t *testing.T) {
					t.Parallel()
					rng := rand.New(rand.NewPCG(testform.Seed(t), uint64(i)))
					for n, part := range deal(sampleOf(rng, timed, max(f.oneIn, 1))) {
						t.Run(fmt.Sprint("cluster ", n), func(t *testing.T) {
							inMatrix(t, hasFeed, func(m *matrix) {
								m.rng = rng
								m.run(f, part)
							})
						})
					}
				})
			}
		})
	}
}

// A flush of many keys works in another way than those of the matrix.
func TestLargeFlushSurvivesTheFailureOfOneNode(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "it runs consensus in every partition")
	t.Parallel()
	inMatrix(t, false, func(m *matrix) {
		conn := m.process(1).dial(viaRedis)
		setMany(m.t, conn)
		var fault sync.WaitGroup
		fault.Go(func() {
			time.Sleep(10 * networkTick)
			m.crash(victim)
		})
		conn.expect(m.t, "FLUSHDB => OK", "DBSIZE => 0")
		fault.Wait()
		m.recover()
		m.process(victim).dial(viaRedis).expect(m.t, "DBSIZE => 0")
	})
}
