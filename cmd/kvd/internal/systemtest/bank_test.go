package systemtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// TestClusterTransfers transfers money while nodes are killed and paused. No transaction may read part of a transfer or
// an overdraft, acknowledged transfers must survive, refused ones must not happen, and no key may stay locked.
func TestClusterTransfers(t *testing.T) {
	systemTest(t)
	skipUnlessLong(t, "real processes under faults")
	g, b := newBankCluster(t)
	b.start()
	faults := map[string]int64{}
	for began, round := time.Now(), 0; (round < 4 || time.Since(began) < *budget) && !t.Failed(); round++ {
		kind := nodeFaults[round%2] // kills and pauses
		var ends []func()
		for _, i := range g.r.Perm(len(g.nodes))[:1+round/2%2] {
			faults[kind.name]++
			ends = append(ends, kind.begin(g.chaosCluster, i))
		}
		time.Sleep(time.Duration(g.r.IntN(1500)) * time.Millisecond)
		for _, end := range ends {
			end()
		}
		b.awaitTransfers()
		time.Sleep(time.Duration(g.r.IntN(500)) * time.Millisecond)
	}
	b.stop()
	g.retry(func() error { return g.command("health") })

	var keys []string
	for branch := range bankBranches {
		keys = append(keys, bankKeys(branch)...)
	}
	_, took := addToEach(t, g.admin, keys, 0)
	if took > maxFailoverWait {
		t.Errorf("after the faults, writing every key took %v", took)
	}
	b.close()
	for what, n := range faults {
		count(t, "transfers "+what, n)
	}
}

// One node is paused, and then another is killed, while it coordinates transactions and takes part in others. The
// tellers never retry. Those with HTTP use the other nodes, and the Go clients use all of them.
func TestNoTransferFailsWithOneNode(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the nodes would be too slow")
	g, b := newBankCluster(t)
	for began, round := time.Now(), 0; (round < 2 || time.Since(began) < *budget) && !t.Failed(); round++ {
		victim := g.r.IntN(len(g.nodes))
		g.retry(func() error { return g.command("health") })
		b.useHTTPOf(slices.Delete(slices.Clone(g.nodes), victim, victim+1))
		b.start()
		end := nodeFaults[(round+1)%2].begin(g.chaosCluster, victim)
		time.Sleep(time.Second)
		b.awaitTransfers()
		b.stop() // no request may wait for the end of the fault
		end()
	}
	if err := errors.Join(b.close()...); err != nil {
		t.Errorf("requests have failed:\n%.4000v", err)
	}
}

// addToEach adds to all keys at once, with a request for each. It returns the sums, and the time until the last one.
func addToEach(t *testing.T, c *client.ClusterClient, keys []string, by int64) ([]int64, time.Duration) {
	t.Helper()
	began, sums := time.Now(), make([]int64, len(keys))
	err := testform.Together(len(keys), func(i int) (err error) {
		if sums[i], err = c.Add(t.Context(), []byte(keys[i]), by, client.WriteOptions{}); err != nil {
			return fmt.Errorf("%s: %w", keys[i], err)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return sums, time.Since(began)
}

// Clients keep one node busy as the coordinator of transactions, until it is killed. The other partitions of those
// transactions must find out their outcome without it.
func TestKeysAreFreeSoonAfterTheirCoordinatorIsKilled(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the nodes would be too slow")
	const clients, keysOfClient, limit = 16, 4, time.Second
	g, _ := newBankCluster(t)
	for round := range 2 {
		home := fmt.Sprintf("atomic/{home%d}", round)
		var keys []string
		for i := range clients * keysOfClient {
			if keys = append(keys, fmt.Sprintf("atomic/%d/%d", round, i)); i%keysOfClient == 0 {
				keys[i] = fmt.Sprint(home, i)
			}
		}
		addToEach(t, g.admin, keys, 0) // so that the client that measures is connected
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		var running sync.WaitGroup
		busy := g.client(0)
		var started sync.WaitGroup
		for group := range slices.Chunk(keys, keysOfClient) {
			started.Add(1)
			running.Go(func() { countTogether(ctx, busy, group, sync.OnceFunc(started.Done)) })
		}
		started.Wait()
		written, err := g.admin.PutIf(t.Context(), []byte(home), nil, client.Condition{}, client.WriteOptions{})
		if err != nil {
			t.Fatal(err)
		}
		leader := slices.IndexFunc(g.nodes, func(n *chaosNode) bool { return n.ID == string(written.Nodes[0]) })

		killedAt := time.Now()
		g.kill(leader)
		stop()
		// The large addend fails the checks of a transaction that is still on its way.
		const addend = 1 << 40
		sums, _ := addToEach(t, g.admin, keys, addend)
		took := time.Since(killedAt)
		if t.Logf("all keys were written %v after the kill", took); took > limit {
			t.Errorf("that is more than %v", limit)
		}
		for group := range slices.Chunk(sums, keysOfClient) {
			if slices.Min(group) != slices.Max(group) || group[0] == addend {
				t.Errorf("the keys of one client have had different numbers of transactions, or none: %v", group)
			}
		}
		running.Wait()
		_ = busy.Close()
		g.start(leader)
		g.retry(func() error { return g.command("health") })
	}
}

// countTogether writes 1, 2 and so on to all keys, until a transaction fails. It calls progress after each.
func countTogether(ctx context.Context, c *client.ClusterClient, keys []string, progress func()) {
	for n, when := 1, client.IfValue([]byte("0")); ; n++ {
		var txn client.Txn
		value := fmt.Append(nil, n)
		for _, key := range keys {
			txn.Checks = append(txn.Checks, client.Check{Key: []byte(key), If: when})
			txn.Writes = append(txn.Writes, client.TxnWrite{Key: []byte(key), Value: value})
		}
		_, err := c.Transact(ctx, txn)
		if progress(); err != nil {
			return
		}
		when = client.IfValue(value)
	}
}

// TestBackupsHoldWholeTransfers takes backups during transfers, and restores them in each way.
func TestBackupsHoldWholeTransfers(t *testing.T) {
	systemTest(t)
	skipUnlessLong(t, "real processes under faults")
	g, b := newBankCluster(t)
	b.start()
	g.kill(1)
	err := g.command("backup", g.Path("incomplete"))
	if err == nil || !strings.Contains(err.Error(), "the backup is incomplete") {
		t.Errorf("a backup while a node is down: %v", err)
	}
	g.start(1)

	url := func(i int) string { return g.Path(fmt.Sprint("backup", i)) }
	var before [3]bankReceipts
	for i := range before {
		b.awaitTransfers()
		before[i] = b.acknowledged()
		if i < 2 {
			g.retry(func() error { return g.command("backup", url(i)) })
		} else {
			g.retry(func() error { return g.command("node", "settings", "backup="+url(i)) })
		}
	}
	for i := range before {
		prefix := fmt.Sprintf("restored%d/", i)
		g.retry(func() error { return g.command("restore", url(i), "--running", "--prefix", prefix) })
		b.checkCopy(prefix, g.scanBank(prefix), before[i])
	}
	b.close()

	// In a restored cluster, the first request for a key meets what the transactions have left: once a scan, and once
	// a read of that key alone.
	g.restoreCluster(url(0))
	b.checkCopy("an export of the restored cluster", g.exportBank(), before[0])
	g.restoreCluster(url(1), "--on-demand")
	values := map[string]string{}
	reader := g.client(0)
	defer reader.Close()
	for branch := range bankBranches {
		for _, key := range bankKeys(branch) {
			g.retry(func() error {
				all, err := nativeEndpoint{reader}.read(t.Context(), key)
				values[key] = strings.Join(all, "")
				return err
			})
		}
	}
	b.checkCopy("the cluster that was restored on demand", values, before[1])
}

// restoreCluster replaces the data of all nodes by a backup.
func (c *chaosCluster) restoreCluster(url string, flags ...string) {
	c.t.Helper()
	for i := range c.nodes {
		c.wipe(i)
	}
	for _, n := range c.nodes {
		args := append([]string{"restore", url, "--node", n.ID, "--data", n.Data}, flags...)
		if err := c.command(args...); err != nil {
			c.t.Fatal(err)
		}
	}
	c.bootstrap()
	c.retry(func() error { return c.command("node", "recover", "--yes") })
	c.retry(func() error { return c.command("scan", "--prefix", "none/") })
}

func (g *elasticCluster) scanBank(prefix string) (values map[string]string) {
	g.t.Helper()
	g.retry(func() (err error) {
		values, err = scanBank(g.t.Context(), g.admin, prefix)
		return err
	})
	return values
}

func (g *elasticCluster) exportBank() map[string]string {
	g.t.Helper()
	w := &killedWatcher{g: g, bucket: "atomic"}
	w.learnMembers()
	values := map[string]string{}
	for _, pair := range w.read("export", "--jsonl", "-") {
		values[*pair.Key] = *pair.Value
	}
	return values
}

// A node joins and another is removed, and no transfer fails. A watcher, a scan and an export then have every transfer.
func TestTransfersSurviveMovesAndReachEveryReader(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "instrumented nodes rebalance too slowly")
	skipUnlessLong(t, "real processes")
	g, b := newBankCluster(t)
	g.retry(func() error { return g.command("bucket", "feed", "atomic") })
	watcher := &killedWatcher{g: g, bucket: "atomic", r: rand.New(rand.NewPCG(g.r.Uint64(), 0))}
	watcher.learnMembers()
	ctx, cancel := context.WithCancel(t.Context())
	var watching sync.WaitGroup
	stopWatcher := func() { cancel(); watching.Wait() }
	defer stopWatcher()
	watching.Go(func() { watcher.run(ctx) })
	b.start()

	if err := g.prepareJoin()(); err != nil {
		t.Fatal(err)
	}
	g.await("the node has joined", func() bool { return g.isSettled(6) })
	leaving := g.nodes[1]
	b.useHTTPOf(slices.Delete(slices.Clone(g.nodes), 1, 2))
	if err := g.remove(leaving.ID); err != nil {
		t.Fatal(err)
	}
	g.await("the node has left", func() bool { return g.isSettled(5) })
	g.awaitRemovedExit(leaving)
	watcher.learnMembers()
	b.awaitTransfers()
	b.stop()

	// The other partitions of a transaction learn its outcome after the client, and so race with these scans.
	for range 20 {
		b.tellers[0].transfer()
		b.checkCopy("a scan", g.scanBank(""), b.acknowledged())
	}
	stopWatcher()
	b.checkCopy("an export", g.exportBank(), b.acknowledged())
	watcher.compareWithExport()
	if err := errors.Join(b.close()...); err != nil {
		t.Errorf("requests have failed:\n%.4000v", err)
	}
}

// The tellers keep sending transfers during the planned switch of docs/mirrors.md, so that some are in progress when
// they lose their right to write.
func TestPlannedSwitchOfAMirrorKeepsWholeTransfers(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the nodes would be too slow")
	skipUnlessLong(t, "real processes")
	s := &bankSites{mirrorSites: newMirrorSites(t, drawSeed(t), false, "atomic")}
	s.shareUsers()
	s.admin(s.source, "user", "add", "app", "--read-write", "atomic/", "--token-out", s.tokenFile("app"))
	s.admin(s.source, "health")
	b := openBank(t, s.source.r, func(int) *client.ClusterClient { return s.dialAs(s.source, "app") })
	b.start()
	s.run("atomic")
	s.mustControl("wait", "atomic")
	b.awaitTransfers()

	s.admin(s.source, "user", "revoke", "app", "--write", "atomic/")
	s.mustControl("wait", "atomic")
	s.promote()
	for _, err := range b.close() {
		if !errors.Is(err, client.ErrDenied) {
			t.Error(err)
		}
	}
	values, err := scanBank(t.Context(), s.to, "")
	if err != nil {
		t.Fatal(err)
	}
	b.checkCopy("the target", values, b.acknowledged())
}
