package demo

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// writtenPair is a pair that a client tried to write, and whether the write was acknowledged.
type writtenPair struct {
	key, value   string
	acknowledged bool
}

// loadResult is what the clients observed during a phase. puts and gets are latencies, and puts
// covers only acknowledged writes.
type loadResult struct {
	mu             sync.Mutex
	puts, gets     []time.Duration
	inDoubt        int // writes with an unknown outcome
	inDoubtAtKill  int // those of them whose client was using a node when it was killed
	refused        int // writes that were certainly not applied
	refusedReads   int // reads that lacked a quorum while two nodes were down
	fallbackWrites int
	longest        time.Duration // the slowest request, whatever its outcome
	written        []writtenPair
}

// writeThroughFailure kills one node and then another while clients write and read.
func (d *demo) writeThroughFailure(ctx context.Context) error {
	// A write is acknowledged by two replicas and reaches the third shortly after. Wait for that,
	// so that every file still has a replica after two nodes are killed.
	if _, err := d.awaitKeys(ctx, "replicas", d.nodes...); err != nil {
		return err
	}

	if err := d.bank.open(ctx, d.client); err != nil {
		return err
	}

	d.watcher.start(ctx, d.env.ClusterClient(nil))
	if err := d.killOneNode(ctx); err != nil {
		return err
	}

	_, during, err := d.runLoad(ctx, load{length: d.options.writing / 2, hasTwoFailures: true},
		d.nodes[3].kill)
	if err != nil {
		return err
	}

	d.say("\nKilled n4 too. Each request now goes to the next running node, as behind a load "+
		"balancer.\n%s", during)
	return d.printMeasurements("failure", during.facts())
}

// killOneNode shows that the Go client hides the failure of a node.
func (d *demo) killOneNode(ctx context.Context) error {
	before, during, err := d.runLoad(ctx, load{length: d.options.writing / 2, through: d.client},
		d.nodes[1].kill)
	if err != nil {
		return err
	}

	d.say("\nEight clients read and write at QUORUM, two increment a counter, and a watcher "+
		"copies the writes from the change feed. Two more move money between %s accounts, one "+
		"on each partition, while snapshots check the total.\n%s",
		display.Count(ring.Partitions), before)
	refusedTransfers, transfersInDoubt := d.bank.failures()
	failed := during.refused + during.inDoubt + refusedTransfers + transfersInDoubt +
		int(d.counter.refused.Load()+d.counter.inDoubt.Load())
	outcome := "No request failed"
	if failed > 0 {
		outcome = fmt.Sprintf("%d requests failed", failed)
	}

	d.say("\nKilled n2 with SIGKILL while the clients continued. %s.\n%s", outcome, during)
	if err := d.printMeasurements("load", before.facts()); err != nil {
		return err
	}

	facts := during.facts()
	facts["failed"] = failed
	return d.printMeasurements("failover", facts)
}

// share returns the fraction of the writes that were acknowledged.
func (l *loadResult) share() float64 {
	return float64(len(l.puts)) / float64(max(len(l.written), 1))
}

func (l *loadResult) String() string {
	refusedReads := ""
	if l.refusedReads > 0 {
		refusedReads = fmt.Sprintf(", and %d rejected", l.refusedReads)
	}
	return fmt.Sprintf("  Writes: %s of %s acknowledged (%.1f%%), %d rejected, %d with an unknown "+
		"outcome; p50 %s, p99 %s.%s\n  Reads: %s, all correct%s; p50 %s, p99 %s.\n"+
		"  Slowest request: %s.", display.Count(int64(len(l.puts))),
		display.Count(int64(len(l.written))),
		100*l.share(), l.refused, l.inDoubt, display.Duration(Percentile(l.puts, 50)),
		display.Duration(Percentile(l.puts, 99)), l.explainInDoubt(),
		display.Count(int64(len(l.gets))), refusedReads,
		display.Duration(Percentile(l.gets, 50)),
		display.Duration(Percentile(l.gets, 99)), display.Duration(l.longest))
}

// explainInDoubt returns a line that gives the reason for the unknown outcomes, as far as it is
// known.
func (l *loadResult) explainInDoubt() string {
	if l.inDoubtAtKill == 0 {
		return ""
	}
	return fmt.Sprintf("\n  For %d of the unknown outcomes, the client had sent its write to "+
		"the node that was killed, and so got no response.", l.inDoubtAtKill)
}

// facts returns the measurements for the JSON output.
func (l *loadResult) facts() map[string]any {
	return map[string]any{"writes": len(l.written), "acknowledged": len(l.puts),
		"acknowledged_share": l.share(), "in_doubt": l.inDoubt, "refused": l.refused,
		"stand_ins": l.fallbackWrites, "reads": len(l.gets),
		"reads_share":     float64(len(l.gets)) / float64(max(len(l.gets)+l.refusedReads, 1)),
		"longest_seconds": l.longest.Seconds(),
		"put_p50_seconds": Percentile(l.puts, 50).Seconds(),
		"put_p99_seconds": Percentile(l.puts, 99).Seconds(),
		"get_p50_seconds": Percentile(l.gets, 50).Seconds(),
		"get_p99_seconds": Percentile(l.gets, 99).Seconds()}
}

// load describes the clients of a phase.
type load struct {
	length  time.Duration
	pause   time.Duration         // between the rounds of a client
	through *client.ClusterClient // if nil, each request goes to the next running node

	hasTwoFailures bool // some requests then lack a quorum
}

// runLoad runs eight clients and calls disrupt after a third of the load's length. It returns
// separate results for the requests that ended before and after that.
func (d *demo) runLoad(ctx context.Context, l load, disrupt func()) (
	before, after *loadResult, err error,
) {
	const clients = 8
	root, err := os.OpenRoot(d.source)
	if err != nil {
		return nil, nil, err
	}
	defer root.Close()

	before = new(loadResult)
	after = new(loadResult)
	refusedIncrements := d.counter.refused.Load()
	refusedTransfers, _ := d.bank.failures()
	var current atomic.Pointer[loadResult]
	current.Store(before)
	ctx, stop := context.WithCancel(ctx)
	defer stop()

	group, ctx := errgroup.WithContext(ctx)
	rotate := func(c int) *rotation {
		nodes := d.newRotation(c)
		nodes.fixed = l.through
		return nodes
	}
	for c := range clients {
		nodes := rotate(c)
		group.Go(func() error { return d.loadLoop(ctx, c, nodes, l, root, &current) })
	}
	for c := range counterClients {
		nodes := rotate(c)
		group.Go(func() error { return d.countLoop(ctx, nodes, l.pause) })
	}
	for c := range bankClients {
		nodes := rotate(c)
		group.Go(func() error { return d.transferLoop(ctx, nodes, l) })
	}
	if nodes := rotate(0); !l.hasTwoFailures { // or else some accounts lack a quorum
		group.Go(func() error { return d.snapshotLoop(ctx, nodes) })
	}

	select {
	case <-time.After(l.length / 3):
	case <-ctx.Done():
	}

	current.Store(after)
	disrupt()
	after.await(ctx, 2*l.length/3)
	stop()
	if err := group.Wait(); err != nil {
		return nil, nil, err
	}

	d.written = slices.Concat(d.written, before.written, after.written)
	// The demo's conclusion reports the refusals that occurred while at most one node was down.
	d.rejected += before.refused
	if !l.hasTwoFailures {
		allRefusedTransfers, _ := d.bank.failures()
		d.rejected += after.refused + int(d.counter.refused.Load()-refusedIncrements) +
			allRefusedTransfers - refusedTransfers
	}
	if len(after.puts) == 0 {
		return nil, nil, errors.New("no write was acknowledged while nodes were down")
	}
	return before, after, nil
}

// await waits for length, and then until at least one write is acknowledged. On a busy machine, the
// first write of each client may still be waiting for a node that was killed.
func (l *loadResult) await(ctx context.Context, length time.Duration) {
	const maxWait = 30 * time.Second
	for began := time.Now(); time.Since(began) < length+maxWait && ctx.Err() == nil; {
		l.mu.Lock()
		some := len(l.puts) > 0
		l.mu.Unlock()
		if some && time.Since(began) >= length {
			return
		}
		select {
		case <-time.After(10 * time.Millisecond):
		case <-ctx.Done():
		}
	}
}

// loadLoop alternately writes a pair and reads a file until ctx is canceled. A failed write is
// counted, and so is a failed read of a key without a quorum. Any other read must return the file.
func (d *demo) loadLoop(ctx context.Context, worker int, nodes *rotation, l load,
	root *os.Root, current *atomic.Pointer[loadResult]) error {
	run := len(d.written) // makes the keys differ from those of earlier phases
	for i := 0; ctx.Err() == nil; i++ {
		w := writtenPair{key: fmt.Sprintf("%s%d/%d/%06d", demoKeys, run, worker, i),
			value: fmt.Sprintf("pair %d of client %d, %s", i, worker, strings.Repeat("x", 100))}
		sentAt := time.Now()
		step, cancel := context.WithTimeout(context.WithoutCancel(ctx),
			d.timeoutOf(l, w.key, 2*time.Second))
		done, err := nodes.next().Put(step, []byte(w.key), []byte(w.value), client.WriteOptions{})
		cancel()
		current.Load().wrote(w, &done, err, time.Since(sentAt), d.owns, nodes.wasKilled())

		// The two primes spread the reads of the workers over the files.
		name := d.files[(worker*7919+i*31)%len(d.files)]
		sentAt = time.Now()
		// A read can be slow on a busy machine. That is reported, but is not a failure.
		step, cancel = context.WithTimeout(ctx, d.timeoutOf(l, name, d.env.Client.Timeout))
		v, err := nodes.get(step, name, client.ReadOptions{})
		cancel()
		took := time.Since(sentAt)
		if ctx.Err() != nil {
			break
		}
		if err != nil && l.hasTwoFailures && d.lacksQuorum(name) {
			current.Load().refuseRead()
			continue
		}
		if err != nil {
			return fmt.Errorf("cannot read %s: %w", name, err)
		}

		want, err := root.ReadFile(name)
		if err != nil {
			return err
		}
		if err := sameAsFile(name, v.All, want); err != nil {
			return err
		}
		current.Load().read(took)
		time.Sleep(l.pause)
	}
	return nil
}

// timeoutOf returns the time limit of a request for a key, which is usual if the key has a quorum.
func (d *demo) timeoutOf(l load, key string, usual time.Duration) time.Duration {
	if l.hasTwoFailures && d.lacksQuorum(key) {
		return hopelessTimeout
	}
	return usual
}

// demoKeys is the prefix of the keys that the clients write.
const demoKeys = "kvd-demo/"

// wrote records the outcome of a write. owns reports whether a node is a replica of a partition,
// and an acknowledgment from any other node counts as a write to a fallback replica.
func (l *loadResult) wrote(w writtenPair, done *client.Written, err error,
	took time.Duration, owns func(ring.NodeID, ring.Partition) bool, wasNodeKilled bool) {
	l.mu.Lock()
	defer l.mu.Unlock()

	w.acknowledged = err == nil
	l.written = append(l.written, w)
	l.longest = max(l.longest, took)
	if err != nil {
		if isRefusal(err) {
			l.refused++
		} else {
			l.inDoubt++
			if wasNodeKilled {
				l.inDoubtAtKill++
			}
		}
		return
	}

	l.puts = append(l.puts, took)
	part := ring.PartitionOf([]byte(w.key))
	if slices.ContainsFunc(done.Nodes, func(id ring.NodeID) bool {
		return !owns(id, part)
	}) {
		l.fallbackWrites++
	}
}

// isRefusal reports whether a request that has failed with err certainly had no effect.
func isRefusal(err error) bool {
	_, isUnavailable := errors.AsType[*wire.UnavailableError](err)
	return isUnavailable || errors.Is(err, wire.ErrOverloaded)
}

func (l *loadResult) refuseRead() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusedReads++
}

func (l *loadResult) read(took time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.gets = append(l.gets, took)
	l.longest = max(l.longest, took)
}
