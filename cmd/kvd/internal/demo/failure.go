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
	"kvd/replication"
)

// writtenPair is a pair of the writers, with what is known of it.
type writtenPair struct {
	key, value   string
	acknowledged bool
}

// demoLoad is what the clients of a phase saw. Times of puts are of those that were acknowledged.
type demoLoad struct {
	mu         sync.Mutex
	puts, gets []time.Duration
	inDoubt    int // writes that were begun and not confirmed
	refused    int // writes that certainly were not begun
	standIns   int
	longest    time.Duration // that a client waited, however it ended
	written    []writtenPair
}

// writeThroughFailure has clients write and read while two nodes are killed.
func (d *demo) writeThroughFailure(ctx context.Context) error {
	// What is on two nodes already is acknowledged, and comes to the third soon. Only then do two
	// nodes that die leave one of everything that is read.
	if _, err := d.awaitKeys(ctx, "replicas", d.nodes...); err != nil {
		return err
	}
	victims := []*demoNode{d.nodes[1], d.nodes[3]}
	before, during, err := d.runLoad(ctx, d.options.writing, 0, func() {
		for _, n := range victims {
			n.kill()
		}
	})
	if err != nil {
		return err
	}
	d.say("\nEight clients read and write at QUORUM.\n%s", before)
	d.say("\nKilled n2 and n4 with SIGKILL while the clients continued.\n%s\n"+
		"  Sloppy quorum: %s writes were stored on a fallback replica.", during,
		display.Count(int64(during.standIns)))
	if err := d.figure("load", before.facts()); err != nil {
		return err
	}
	return d.figure("failure", during.facts())
}

func (l *demoLoad) share() float64 {
	return float64(len(l.puts)) / float64(max(len(l.written), 1))
}

func (l *demoLoad) String() string {
	return fmt.Sprintf("  Writes: %s of %s acknowledged (%.1f%%), %d rejected, %d with an unknown "+
		"outcome; p50 %s, p99 %s.\n  Reads: %s, all correct; p50 %s, p99 %s.\n"+
		"  Slowest request: %s.", display.Count(int64(len(l.puts))),
		display.Count(int64(len(l.written))),
		100*l.share(), l.refused, l.inDoubt, display.Duration(Percentile(l.puts, 50)),
		display.Duration(Percentile(l.puts, 99)), display.Count(int64(len(l.gets))),
		display.Duration(Percentile(l.gets, 50)),
		display.Duration(Percentile(l.gets, 99)), display.Duration(l.longest))
}

func (l *demoLoad) facts() map[string]any {
	return map[string]any{"writes": len(l.written), "acknowledged": len(l.puts),
		"acknowledged_share": l.share(), "in_doubt": l.inDoubt, "refused": l.refused,
		"stand_ins": l.standIns, "reads": len(l.gets), "reads_share": 1.0,
		"longest_seconds": l.longest.Seconds(),
		"put_p50_seconds": Percentile(l.puts, 50).Seconds(),
		"put_p99_seconds": Percentile(l.puts, 99).Seconds(),
		"get_p50_seconds": Percentile(l.gets, 50).Seconds(),
		"get_p99_seconds": Percentile(l.gets, 99).Seconds()}
}

// runLoad runs eight clients for a time and calls strike when a third of it is over. What ended
// before that and what ended after it are told apart. Each client pauses between its rounds.
func (d *demo) runLoad(ctx context.Context, length, pause time.Duration, strike func()) (
	before, after *demoLoad, err error,
) {
	const clients = 8
	root, err := os.OpenRoot(d.source)
	if err != nil {
		return nil, nil, err
	}
	defer root.Close()
	before, after = new(demoLoad), new(demoLoad)
	var current atomic.Pointer[demoLoad]
	current.Store(before)
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	group, ctx := errgroup.WithContext(ctx)
	for c := range clients {
		group.Go(func() error { return d.loadLoop(ctx, c, pause, root, &current) })
	}
	for range demoCounting {
		group.Go(func() error { return d.countLoop(ctx, pause) })
	}
	select {
	case <-time.After(length / 3):
	case <-ctx.Done():
	}
	current.Store(after)
	strike()
	after.await(ctx, 2*length/3)
	stop()
	if err := group.Wait(); err != nil {
		return nil, nil, err
	}
	d.written = slices.Concat(d.written, before.written, after.written)
	if len(after.puts) == 0 {
		return nil, nil, errors.New("no write was acknowledged while nodes were down")
	}
	return before, after, nil
}

// await lets the time pass, and on a machine that is busy with other things so much more that a
// write was acknowledged: the first of each client may wait for a node that was killed under it.
func (l *demoLoad) await(ctx context.Context, length time.Duration) {
	const patience = 30 * time.Second
	for began := time.Now(); time.Since(began) < length+patience && ctx.Err() == nil; {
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

// loadLoop writes a pair and reads a file, over and over. A write may fail, which is counted; a
// read that does not give the file is the end.
func (d *demo) loadLoop(ctx context.Context, client int, pause time.Duration, root *os.Root,
	current *atomic.Pointer[demoLoad]) error {
	run := len(d.written) // keys of an earlier run are not written again
	for i := 0; ctx.Err() == nil; i++ {
		w := writtenPair{key: fmt.Sprintf("%s%d/%d/%06d", demoKeys, run, client, i),
			value: fmt.Sprintf("pair %d of client %d, %s", i, client, strings.Repeat("x", 100))}
		asked := time.Now()
		step, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
		done, err := d.client.Put(step, []byte(w.key), []byte(w.value), replication.WriteOptions{})
		cancel()
		current.Load().wrote(w, &done, err, time.Since(asked), d.owns)

		name := d.files[(client*7919+i*31)%len(d.files)]
		asked = time.Now()
		// On a busy machine a read may take long. That is told; it is no failure.
		step, cancel = context.WithTimeout(context.WithoutCancel(ctx), d.env.Client.Timeout)
		v, err := d.client.Get(step, []byte(name), replication.ReadOptions{})
		cancel()
		took := time.Since(asked)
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
		time.Sleep(pause)
	}
	return nil
}

// demoKeys is what the keys of the writers begin with.
const demoKeys = "kvd-demo/"

func (l *demoLoad) wrote(w writtenPair, done *replication.Written, err error,
	took time.Duration, owns func(replication.NodeID, replication.Partition) bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	w.acknowledged = err == nil
	l.written = append(l.written, w)
	l.longest = max(l.longest, took)
	if err != nil {
		if _, ok := errors.AsType[*replication.UnavailableError](err); ok ||
			errors.Is(err, replication.ErrOverloaded) {
			l.refused++
		} else {
			l.inDoubt++
		}
		return
	}
	l.puts = append(l.puts, took)
	part := replication.PartitionOf([]byte(w.key))
	if slices.ContainsFunc(done.Nodes, func(id replication.NodeID) bool {
		return !owns(id, part)
	}) {
		l.standIns++
	}
}

func (l *demoLoad) read(took time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.gets = append(l.gets, took)
	l.longest = max(l.longest, took)
}
