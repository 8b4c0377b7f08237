package systemtest

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/jsonform"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/ring"
)

var watchedBuckets = []string{"siblings", "lww", "linearizable"} // each has the rule of its name

// TestWatchersKeepExactCopies runs kvd watch on a bucket of each type, while clients write and nodes
// are killed, isolated, added and removed. Each watcher is killed again and again, and resumes from
// its cursor file. At the end, the copy that its output describes must equal an export.
func TestWatchersKeepExactCopies(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "instrumented nodes rebalance too slowly")
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	g := newElasticCluster(t, 3)
	for _, bucket := range watchedBuckets {
		g.retry(func() error { return g.command("bucket", "set", bucket, bucket) })
		g.retry(func() error { return g.command("bucket", "feed", bucket) })
	}
	ctx, stop := context.WithCancel(t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer stop()
	var watchers []*killedWatcher
	var writes watchedWrites
	for _, bucket := range watchedBuckets {
		w := &killedWatcher{g: g, bucket: bucket, r: rand.New(rand.NewPCG(g.r.Uint64(), 0))}
		w.learnMembers()
		watchers = append(watchers, w)
		running.Go(func() { w.run(ctx) })
		for i := range 2 {
			c, r := g.client(i), rand.New(rand.NewPCG(g.r.Uint64(), 0))
			running.Go(func() { writes.run(ctx, c, r, bucket) })
		}
	}

	for began := time.Now(); ; {
		for _, size := range []int{4, 3} {
			g.resize(size)
			for _, w := range watchers {
				w.learnMembers()
			}
		}
		for _, kind := range []int{0, 2} { // resize draws its faults, so a short run may lack these
			g.events[nodeFaults[kind].name]++
			end := nodeFaults[kind].begin(g.chaosCluster, g.r.IntN(len(g.nodes)))
			time.Sleep(g.faultDuration())
			end()
		}
		g.events["joins"]++
		g.events["removals"]++
		if time.Since(began) > *budget || t.Failed() {
			break
		}
	}
	stop()
	running.Wait()

	// Reading all replicas completes the writes that are in doubt, so that the data stops changing.
	keys := writes.keys()
	g.retry(func() error {
		_, err := g.admin.GetAll(t.Context(), keys, client.ReadOptions{Level: ring.All})
		return err
	})
	t.Logf("no hints remained after %v", g.awaitConvergence(nil, 2*time.Minute).Round(time.Millisecond))
	for _, w := range watchers {
		w.compareWithExport()
	}
	for what, times := range g.events {
		count(t, "watch "+what, times)
	}
	count(t, "watch puts", writes.puts.Load())
	count(t, "watch deletes", writes.deletes.Load())
	count(t, "watch transactions", writes.transactions.Load())
	count(t, "watch failed writes", writes.failures.Load())
}

// watchedWrites is the load. Most keys are written only for a moment, so that no later write hides an
// event that was lost.
type watchedWrites struct {
	puts, deletes, transactions, failures atomic.Int64
	names                                 sync.Map
}

func (w *watchedWrites) keys() (keys [][]byte) {
	for name := range w.names.Range {
		keys = append(keys, []byte(name.(string)))
	}
	return keys
}

func (w *watchedWrites) run(ctx context.Context, c *client.ClusterClient, r *rand.Rand, bucket string) {
	defer c.Close()
	for began := time.Now(); ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
		tag := int(time.Since(began)/(200*time.Millisecond)) + r.IntN(4)
		if r.IntN(5) == 0 {
			tag = r.IntN(tag + 1)
		}
		var keys [][]byte
		for _, i := range r.Perm(3) {
			name := fmt.Sprintf("%s/{%d}%s", bucket, tag, []string{"a", "b", "\xff"}[i])
			w.names.Store(name, nil)
			keys = append(keys, []byte(name))
		}
		value := fmt.Appendf(nil, "%x%s", r.Uint64(), []string{"", "\n", "\xfe"}[r.IntN(3)])
		step, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
		var err error
		counter := &w.puts
		switch choice := r.IntN(8); {
		case choice < 2:
			counter = &w.deletes
			_, err = c.Delete(step, keys[0], client.WriteOptions{})
		case choice < 5 && bucket == "linearizable":
			counter = &w.transactions
			_, err = c.Transact(step, client.Txn{Writes: []client.TxnWrite{{Key: keys[0], Value: value},
				{Key: keys[1], Value: value}, {Key: keys[2], Delete: true}}})
		case choice == 5:
			_, err = c.Put(step, keys[0], value, client.WriteOptions{TTL: 24 * time.Hour})
		case choice == 6 && bucket == "siblings": // a causal context that is used twice
			var first client.Written
			first, err = c.Put(step, keys[0], nil, client.WriteOptions{})
			for i := 0; i < 2 && err == nil; i++ {
				_, err = c.Put(step, keys[0], value[i:], client.WriteOptions{Context: first.Context})
			}
		default:
			_, err = c.Put(step, keys[0], value, client.WriteOptions{})
		}
		cancel()
		if err != nil {
			counter = &w.failures
		}
		counter.Add(1)
	}
}

// killedWatcher is a script that keeps a copy of a bucket from the output of kvd watch.
type killedWatcher struct {
	g      *elasticCluster
	r      *rand.Rand
	bucket string
	addrs  atomic.Value // of the members, as for --addr

	copy                  [ring.Partitions]map[string]jsonform.ValuesJSON // by the JSON of the key
	kills, events, resets int64
	obstacle              string // the latest one
}

func (w *killedWatcher) learnMembers() {
	var addrs []string
	for _, n := range w.g.nodes {
		addrs = append(addrs, n.proxy.Addr())
	}
	w.addrs.Store(strings.Join(addrs, ","))
}

func (w *killedWatcher) clientFlags() []string {
	return []string{"--tls", w.g.TLS(), "--addr", w.addrs.Load().(string)}
}

// run kills the watcher after a random time. Some lives end during the first batch.
func (w *killedWatcher) run(ctx context.Context) {
	for ctx.Err() == nil {
		longest := []time.Duration{200 * time.Millisecond, 3 * time.Second, max(*budget/20, 3*time.Second)}[w.r.IntN(3)]
		lifetime, cancel := context.WithTimeout(ctx, time.Duration(w.r.Int64N(int64(longest))))
		err := w.watch(lifetime, "--timeout", "10s")
		switch {
		case lifetime.Err() != nil:
			w.kills++
		case strings.Contains(fmt.Sprint(err), "exit status 1:"): // the first request has met a fault
			w.g.t.Logf("the watcher of %s: %v", w.bucket, err)
			time.Sleep(200 * time.Millisecond)
		default:
			w.g.t.Errorf("the watcher of %s has ended: %v", w.bucket, err)
			cancel()
			return
		}
		cancel()
	}
}

// watch applies the output of one process, which is killed when ctx is done.
func (w *killedWatcher) watch(ctx context.Context, flags ...string) error {
	cmd := kvdCommand(slices.Concat([]string{"watch", w.bucket + "/", "-o", "json", "--cursor-file",
		w.g.Path(w.bucket + ".cursor")}, flags, w.clientFlags())...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	stdout, err := cmd.StdoutPipe()
	if err = errors.Join(err, cmd.Start()); err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })()
	for lines := bufio.NewReader(stdout); ; {
		line, err := lines.ReadBytes('\n')
		if err != nil { // a kill can leave an incomplete line
			break
		}
		w.apply(line)
	}
	if err := cmd.Wait(); err != nil {
		return fmt.Errorf("%w: %s", err, &stderr)
	}
	return nil
}

func (w *killedWatcher) apply(text []byte) {
	var line struct {
		jsonform.ValuesJSON
		jsonform.BatchEndJSON
		Deleted   bool
		Partition ring.Partition
	}
	if err := json.Unmarshal(text, &line); err != nil {
		w.g.t.Errorf("%v: %s", err, text)
	}
	if line.Obstacle != "" {
		w.obstacle = line.Obstacle
	}
	for _, part := range line.Reset {
		w.copy[part] = map[string]jsonform.ValuesJSON{}
		w.resets++
	}
	if line.Key == nil && line.KeyBase64 == nil {
		return
	}
	w.events++
	key := pairText(jsonform.PairJSON{Key: line.Key, KeyBase64: line.KeyBase64})
	if line.Deleted {
		delete(w.copy[line.Partition], key)
	} else {
		w.copy[line.Partition][key] = line.ValuesJSON
	}
}

func pairText(p jsonform.PairJSON) string {
	text, _ := json.Marshal(p)
	return string(text)
}

// sortedLines returns a line for each value. Without isComplete, it omits all but the latest value
// of each key, as an export does.
func sortedLines(keys []jsonform.ValuesJSON, isComplete bool) (lines []string) {
	for _, v := range keys {
		lines = append(lines, pairText(v.PairJSON))
		for i := 0; isComplete && i < len(v.Siblings); i++ {
			lines = append(lines, pairText(v.Siblings[i]))
		}
	}
	slices.Sort(lines)
	return lines
}

// read returns the keys of the bucket as a command prints them.
func (w *killedWatcher) read(args ...string) (keys []jsonform.ValuesJSON) {
	cmd := kvdCommand(slices.Concat(args, []string{"--prefix", w.bucket + "/"}, w.clientFlags())...)
	var stderr strings.Builder
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil && !strings.Contains(stderr.String(), "only the latest value is exported") {
		w.g.t.Fatalf("kvd %s: %v: %s", args[0], err, &stderr)
	}
	for line := range bytes.Lines(out) {
		var v jsonform.ValuesJSON
		if err := json.Unmarshal(line, &v); err != nil {
			w.g.t.Fatal(err)
		}
		keys = append(keys, v)
	}
	return keys
}

// compareWithExport also compares the copy with a scan, which has the siblings.
func (w *killedWatcher) compareWithExport() {
	t := w.g.t
	ctx, cancel := context.WithTimeout(t.Context(), rebalanceTimeout)
	defer cancel()
	began := time.Now()
	w.obstacle = "none"
	if err := w.watch(ctx, "--until-current"); err != nil {
		t.Fatalf("the watcher of %s did not become current: %v", w.bucket, err)
	}
	t.Logf("the watcher of %s was current after %v; last obstacle: %s", w.bucket,
		time.Since(began).Round(time.Millisecond), w.obstacle)
	var keys []jsonform.ValuesJSON
	for _, part := range w.copy {
		keys = slices.AppendSeq(keys, maps.Values(part))
	}
	values := sortedLines(keys, true)
	same(t, sortedLines(keys, false), sortedLines(w.read("export", "--jsonl", "-"), false))
	same(t, values, sortedLines(w.read("scan", "-o", "json"), true))
	if len(keys) == 0 || w.kills == 0 {
		t.Errorf("%s has %d keys, and its watcher was killed %d times", w.bucket, len(keys), w.kills)
	}
	count(t, "watch "+w.bucket+" keys compared", int64(len(keys)))
	count(t, "watch "+w.bucket+" values compared", int64(len(values)))
	count(t, "watch "+w.bucket+" watchers killed", w.kills)
	count(t, "watch "+w.bucket+" events", w.events)
	count(t, "watch "+w.bucket+" partitions reset", w.resets)
}
