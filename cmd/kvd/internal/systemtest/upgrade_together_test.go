package systemtest

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/replication/client"
)

// A node joins and backups are taken during a rolling upgrade, and again during a rolling restart after it. The clients
// of all nodes meanwhile rely on ordered pipelines, transactions and reads of the latest write. No request may fail.
func TestUpgradeDuringJoinsAndBackups(t *testing.T) {
	systemTest(t)
	g := newElasticClusterOf(t, releasedBinary(t), 5, frontEndFlags...)
	awaitHealth := func() { g.retry(func() error { return g.command("health") }) }
	awaitHealth()
	g.preload()
	load := startPublishers(t, g.r, g.nodes)
	var b *bank // the last release refuses its transactions

	type backup struct {
		url      string
		editions []int64
		receipts bankReceipts
	}
	var backups []backup
	takeBackup := func() error {
		next := backup{url: g.Path(fmt.Sprint("backup", len(backups), "-", time.Now().UnixNano())),
			editions: load.acknowledged()}
		if b != nil {
			next.receipts = b.acknowledged()
		}
		err := g.command("backup", next.url)
		if err == nil {
			backups = append(backups, next)
		} else {
			t.Log(err)
		}
		return err
	}

	roll := func() {
		members := slices.Clone(g.nodes)
		for i, n := range members {
			load.use(slices.Delete(slices.Clone(members), i, i+1))
			if b != nil {
				b.stop()
				b.useHTTPOf(slices.Delete(slices.Clone(members), i, i+1))
				b.start()
			}
			if i == 2 {
				if err := g.prepareJoin()(); err != nil {
					t.Fatal(err)
				}
			}

			// This backup may fail, because it meets the restart. If it succeeds, it must be right.
			var backingUp sync.WaitGroup
			backingUp.Go(func() { _ = takeBackup() })
			time.Sleep(time.Duration(g.r.IntN(300)) * time.Millisecond)
			g.stop(i)
			n.Binary = "kvd"
			g.start(i)
			backingUp.Wait()
			g.retry(takeBackup)
			awaitHealth()
		}
		g.await("the node has joined", func() bool { return g.isSettled(len(members) + 1) })
		load.use(g.nodes)
	}

	roll()
	g.awaitLevel(levelOfThisVersion)
	awaitHealth()
	load.isStrict.Store(true)
	load.awaitEditions()
	beforeBank := len(backups)
	b = openBank(t, g.r, func(i int) *client.ClusterClient { return g.client(i % len(g.nodes)) })
	b.start()
	roll()

	load.awaitEditions()
	load.stop()
	if err := errors.Join(b.close()...); err != nil {
		t.Errorf("requests have failed:\n%.4000v", err)
	}
	for i, taken := range backups {
		what, values := fmt.Sprint("backup ", i), g.exportBackup(taken.url)
		load.checkCopy(what, values, taken.editions)
		if i >= beforeBank {
			b.checkCopy(what, values, taken.receipts)
		}
	}
	t.Logf("%d backups; editions %v", len(backups), load.acknowledged())
}

// exportBackup returns the values of the bucket atomic in a backup.
func (g *elasticCluster) exportBackup(url string) map[string]string {
	g.t.Helper()
	values := map[string]string{}
	for line := range strings.Lines(g.outputOf("kvd", "export", url, "--prefix", "atomic/", "--jsonl", "-")) {
		var pair struct{ Key, Value string }
		if err := json.Unmarshal([]byte(line), &pair); err != nil {
			g.t.Fatal(err)
		}
		values[pair.Key] = pair.Value
	}
	return values
}
