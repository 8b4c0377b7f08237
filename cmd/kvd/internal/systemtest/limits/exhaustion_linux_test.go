package limits

import (
	"bytes"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

var (
	loadTime   = flag.Duration("load", 3*time.Second, "minimum duration of each of the two phases of a load")
	memoryMiB  = flag.Int64("memory", 256, "memory limit of a node in MiB")
	profileDir = flag.String("profiles", "",
		"use --memory instead of a cgroup, and save each node's heap profile at its peak in this `directory`")
	selectedKinds = regexp.MustCompile("")
)

func init() {
	flag.Func("kinds", "send only the request kinds that match this `regexp`", func(text string) (err error) {
		selectedKinds, err = regexp.Compile(text)
		return err
	})
}

const (
	clientsOfEachSpeed = 200
	recoveryTime       = 10 * time.Second
)

var dataProtocols = []*protocol{nativeProtocol, redisProtocol, textProtocol, binaryProtocol, httpProtocol}

func smallNode() limits {
	return limits{memoryBytes: *memoryMiB * mib, descriptors: 256, volumeBytes: 512 * mib}
}

// TestExhaustion sends every request kind at its largest size to limited nodes. The subtest "all"
// uses all ports at once, during a backup and a join.
func TestExhaustion(t *testing.T) {
	skipUnlessSelected(t)
	for _, topology := range []struct {
		name  string
		nodes int
	}{{"standalone", 1}, {"cluster", 3}} {
		t.Run(topology.name, func(t *testing.T) {
			run := func(name string, hasMaintenance bool, protocols ...*protocol) {
				t.Run(name, func(t *testing.T) {
					exhaust(startCluster(t, topology.nodes, smallNode()), protocols, clientsOfEachSpeed, hasMaintenance)
				})
			}
			run("native", false, nativeProtocol)
			run("redis", false, redisProtocol)
			run("memcached", false, textProtocol, binaryProtocol)
			run("http", false, httpProtocol, adminProtocol)
			run("all", true, append(slices.Clone(dataProtocols), adminProtocol)...)
		})
	}
}

func TestSmallestNode(t *testing.T) {
	skipUnlessSelected(t)
	c := startCluster(t, 1, limits{memoryBytes: 128 * mib, descriptors: 256, volumeBytes: 512 * mib})
	for _, p := range dataProtocols {
		must(t, kvdtest.Retry(hangTimeout, func() error { return writeAndRead(p, c.nodes[0], payload()) }))
	}
	// Many of the largest Redis commands do not fit, and the test would spend minutes on their refusals.
	redis := *redisProtocol
	redis.generate = func(g *generator) []*request {
		return []*request{redis.set(scratchKeys[0], g.value), redis.get(fixtureKeys[0]),
			pipeline("incr", []any{"INCR", counterKey}), pipeline("eval", []any{"EVAL", "return 1", 0})}
	}
	exhaust(c, []*protocol{nativeProtocol, &redis, textProtocol, httpProtocol}, 8, false)
}

// exhaust runs a load and checks that the nodes survive it.
func exhaust(c *cluster, protocols []*protocol, clients int, hasMaintenance bool) {
	t := c.t
	for _, key := range storedKeys(fixtureKeys) {
		must(t, kvdtest.Retry(hangTimeout, func() error { return c.put(key, c.value) }))
	}
	ctx, stop := context.WithCancel(t.Context())
	var background sync.WaitGroup
	defer background.Wait()
	defer stop()
	for _, n := range c.nodes {
		background.Go(func() { watchUsage(ctx, t, n) })
	}
	l := newLoad(c, protocols)

	var acknowledged []string
	background.Go(func() { acknowledged = writeLedger(ctx, c) })
	for _, n := range c.nodes {
		background.Go(func() { watchHealth(ctx, c, n) })
	}
	var joining *node
	if hasMaintenance {
		background.Go(func() { backUp(ctx, c) })
	}
	if hasMaintenance && !c.isStandalone() {
		joining = c.newNode("n4", smallNode())
		background.Go(func() { join(ctx, c, joining) })
	}

	began := time.Now()
	loading, stopLoad := context.WithCancel(ctx)
	hasDied := func() bool { return slices.ContainsFunc(c.nodes, (*node).HasExited) }
	waitWhile := func(limit time.Duration, isPending func() bool) {
		for end := time.Now().Add(limit); time.Now().Before(end) && isPending() && !hasDied(); {
			time.Sleep(100 * time.Millisecond)
		}
	}
	// The fast clients begin alone. Slow clients keep so many requests from starting that the memory
	// for executing them would hardly be tested.
	l.startFast(loading, clients)
	waitWhile(*loadTime, func() bool { return true })
	waitWhile(hangTimeout, func() bool { return len(l.missing(l.protocols)) > 0 })
	l.startSlow(loading, clients)
	waitWhile(max(*loadTime, slowTime), func() bool { return true })
	stopLoad()
	stopped := time.Now()
	l.finish()
	t.Logf("the load ran for %.1f s, and its last requests for another %.1f s",
		stopped.Sub(began).Seconds(), time.Since(stopped).Seconds())
	stop()
	if !hasDied() {
		checkRecovery(c)
	}
	background.Wait()
	if checkAlive(t, c.nodes...) != nil {
		l.report(t) // the requests that were disconnected are the suspects
		return
	}
	l.report(t)
	if missing := l.missing(l.protocols); len(missing) > 0 {
		t.Errorf("the load was incomplete: %s", strings.Join(missing, "; "))
	}
	if joining != nil {
		must(t, errors.Join(c.awaitMembers(4, 2*hangTimeout), checkAlive(t, joining)))
	}
	checkLedger(c, acknowledged)
}

// storedKeys returns the keys of a group as the native protocol names them.
func storedKeys(group []string) []string {
	keys := []string{eventual + group[0]}
	for _, key := range group {
		keys = append(keys, linearizable+key)
	}
	return keys
}

func checkAlive(t *testing.T, nodes ...*node) (err error) {
	for _, n := range nodes {
		if n.HasExited() {
			kills := numberIn(n.cgroup+"/memory.oom_control", "oom_kill") +
				numberIn(n.cgroup+"/memory.events", "oom_kill")
			err = fmt.Errorf("%s died (%v); OOM kills in its cgroup: %d", n.ID, n.Exit, kills)
			t.Error(err)
		}
	}
	return err
}

// watchHealth checks that an operator and a liveness probe get responses from n.
func watchHealth(ctx context.Context, c *cluster, n *node) {
	isLive := func() error {
		_, err := fetch(n.Ready.Admin, "/livez")
		return err
	}
	hasStatus := func() error { return c.Run(n.Addr, "status") }
	for cli.Sleep(ctx, time.Second) && !n.HasExited() {
		if err := errors.Join(kvdtest.Retry(recoveryTime, isLive), kvdtest.Retry(recoveryTime, hasStatus)); err != nil {
			c.t.Errorf("%s does not respond to administration under load: %v", n.ID, err)
			return
		}
	}
}

func watchUsage(ctx context.Context, t *testing.T, n *node) {
	var peak usage
	for cli.Sleep(ctx, 200*time.Millisecond) {
		u := n.usage()
		if *profileDir != "" && u.rssBytes > peak.rssBytes+8*mib {
			peak.rssBytes = u.rssBytes
			if profile, err := fetch(n.Ready.Admin, "/debug/pprof/heap?gc=1"); err == nil {
				name := strings.ReplaceAll(t.Name(), "/", "-") + "-" + n.ID + ".pprof"
				if err := os.WriteFile(filepath.Join(*profileDir, name), profile, 0o644); err != nil {
					t.Error(err)
				}
			}
		}
		peak.peakRSSBytes = max(peak.peakRSSBytes, u.peakRSSBytes)
		peak.fileBytes = max(peak.fileBytes, u.fileBytes)
		peak.descriptors = max(peak.descriptors, u.descriptors)
		peak.diskBytes = max(peak.diskBytes, u.diskBytes)
	}
	t.Logf("%s peaked at %d of %d MiB RSS, %d of %d descriptors, %d of %d MiB on disk", n.ID,
		peak.peakRSSBytes/mib, n.memoryBytes/mib, peak.descriptors, n.descriptors,
		peak.diskBytes/mib, n.volumeBytes/mib)
	if n.cgroup == "" && peak.peakRSSBytes-peak.fileBytes > n.memoryBytes {
		t.Errorf("%s exceeded its memory limit", n.ID)
	}
}

// backUp starts a backup under load. It may be refused then, but must succeed soon after the load.
func backUp(ctx context.Context, c *cluster) {
	try := func() error { return c.Run(c.nodes[0].Addr, "backup", c.Path("backup")) }
	for cli.Sleep(ctx, time.Second) {
		err := try()
		if err == nil {
			return
		}
		c.t.Logf("under load: %v", err)
	}
	if err := kvdtest.Retry(hangTimeout, try); err != nil {
		c.t.Error(err)
	}
}

func join(ctx context.Context, c *cluster, n *node) {
	time.Sleep(time.Second)
	if err := c.join(n); err != nil {
		c.t.Error(err)
		return
	}
	watchUsage(ctx, c.t, n)
}

// writeLedger writes small values under load, and returns the keys of the acknowledged writes.
func writeLedger(ctx context.Context, c *cluster) (acknowledged []string) {
	for i := 0; i == 0 || cli.Sleep(ctx, 20*time.Millisecond); i++ {
		key := fmt.Sprint([]string{linearizable, eventual}[i%2], "ledger", i)
		if c.put(key, []byte(key)) == nil {
			acknowledged = append(acknowledged, key)
		}
	}
	return acknowledged
}

func checkLedger(c *cluster, acknowledged []string) {
	c.t.Logf("%d small writes were acknowledged beside the load", len(acknowledged))
	if len(acknowledged) == 0 {
		c.t.Error("the load starved all other writes")
	}
	for _, key := range acknowledged {
		if value, err := c.get(key); err != nil || string(value) != key {
			c.t.Fatalf("the acknowledged write of %s is lost: got %q, %v", key, value, err)
		}
	}
	for _, key := range storedKeys(fixtureKeys) {
		if value, err := c.get(key); err != nil || !bytes.Equal(value, c.value) {
			c.t.Fatalf("%s has changed: got %d bytes, %v", key, len(value), err)
		}
	}
}

// checkRecovery deletes what the load has written. Every node must then serve every protocol.
func checkRecovery(c *cluster) {
	began := time.Now()
	for _, key := range storedKeys(scratchKeys) {
		err := kvdtest.Retry(recoveryTime, func() error {
			_, err := c.client.Delete(context.Background(), []byte(key), client.WriteOptions{Durability: kv.Sync})
			return err
		})
		if err != nil {
			c.t.Errorf("cannot delete %s after the load: %v", key, err)
		}
	}
	deadline := time.Now().Add(recoveryTime)
	for _, n := range c.nodes {
		for _, p := range dataProtocols {
			err := kvdtest.Retry(time.Until(deadline), func() error { return writeAndRead(p, n, payload()[:64<<10]) })
			if err != nil {
				c.t.Errorf("%s has not recovered within %v: %v", n.ID, recoveryTime, err)
			}
		}
	}
	c.t.Logf("the check of the recovery took %.1f s", time.Since(began).Seconds())
}

func writeAndRead(p *protocol, n *node, value []byte) error {
	c := conn{protocol: p, node: n}
	defer c.close()
	key := "{scratch}" + p.name + n.ID
	if err := c.do(p.set(key, value)).err(); err != nil {
		return fmt.Errorf("%s write: %w", p.name, err)
	}
	if r := c.do(p.get(key)); r.outcome != served || r.bytes < len(value) {
		return fmt.Errorf("%s read: %v after %d bytes: %s", p.name, r.outcome, r.bytes, r.text)
	}
	return nil
}
