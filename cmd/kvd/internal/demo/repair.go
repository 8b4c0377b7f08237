package demo

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/status"
	"kvd/replication/ring"
)

// restartAndRepair restarts the killed nodes, one of them with an empty disk, and waits until they
// have caught up.
func (d *demo) restartAndRepair(ctx context.Context) error {
	// writeThroughFailure has killed n2 and n4. The survivor is the one that keeps its disk.
	survivor := d.nodes[1]
	empty := d.nodes[3]
	if err := os.RemoveAll(empty.data); err != nil {
		return err
	}

	pendingHints, err := d.pendingHints(ctx)
	if err != nil {
		return err
	}

	before, err := d.antiEntropyTraffic(ctx)
	if err != nil {
		return err
	}

	start := time.Now()
	for _, n := range []*demoNode{survivor, empty} {
		if err := d.startInitialNode(ctx, n); err != nil {
			return err
		}
	}

	d.say("\nRestarted n2, and restarted n4 with an empty disk.")
	if err := d.follow(ctx, "hints", pendingHints, func() (int, error) {
		left, err := d.pendingHints(ctx)
		return pendingHints - left, err
	}); err != nil {
		return err
	}

	hinted := time.Since(start)
	due, err := d.awaitKeys(ctx, "repair", survivor, empty) // the expected key count of each node
	if err != nil {
		return err
	}
	if err := d.awaitCaughtUp(ctx); err != nil {
		return err
	}

	took := time.Since(start)
	after, err := d.antiEntropyTraffic(ctx)
	if err != nil {
		return err
	}

	d.say("  Hinted handoff delivered %s hints in %s.\n"+
		"  Anti-entropy compared Merkle trees and sent %s missing objects (%s).\n"+
		"  n4 had recovered all of its %s keys after %s.", display.Count(int64(pendingHints)),
		display.Duration(hinted), display.Count(after.objects-before.objects),
		display.Bytes(after.bytes-before.bytes),
		display.Count(int64(due[empty])), display.Duration(took))

	return d.printMeasurements("repair", map[string]any{"hints": pendingHints,
		"hints_seconds": hinted.Seconds(), "sent_by_trees": after.objects - before.objects,
		"sent_by_trees_bytes": after.bytes - before.bytes,
		"keys_of_empty_node":  due[empty], "seconds": took.Seconds()})
}

// awaitKeys waits until these nodes hold as many keys as they should, and returns those numbers.
// doing is the label of the progress display.
func (d *demo) awaitKeys(ctx context.Context, doing string,
	nodes ...*demoNode) (map[*demoNode]int, error) {
	due := map[*demoNode]int{}
	all := 0
	for _, n := range nodes {
		due[n] = d.keysOf(n)
		all += due[n]
	}

	return due, d.follow(ctx, doing, all, func() (has int, err error) {
		for n, want := range due {
			r, err := d.ring(ctx, n)
			if err != nil {
				return 0, err
			}
			has += min(r.Objects, want)
		}
		return has, nil
	})
}

// awaitCaughtUp waits until kvd health would allow the next node to be replaced. A key count cannot
// show that: a replica also holds writes that were in doubt, which can hide a missing key. If the
// wiped node was one of the two replicas that acknowledged that key, the other has the only copy.
func (d *demo) awaitCaughtUp(ctx context.Context) error {
	const timeout = 2 * time.Minute
	for start := time.Now(); ; {
		err := d.queryCaughtUp(ctx)
		if err == nil || time.Since(start) > timeout {
			return err
		}
		if !cli.Sleep(ctx, status.HealthRecheck) {
			return ctx.Err()
		}
	}
}

func (d *demo) queryCaughtUp(ctx context.Context) error {
	r, err := d.ring(ctx, d.nodes[0])
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	v := &status.Cluster{Ring: &r}
	status.CloseConnections(status.QueryNodes(ctx, d.env, v, nil), nil)
	return checkCaughtUp(v)
}

// checkCaughtUp returns an error unless every node has responded and none lacks data.
func checkCaughtUp(v *status.Cluster) error {
	for id, err := range v.Errs {
		return fmt.Errorf("status of %s: %w", id, err)
	}
	if issues := append(v.ReplicaIssues(), v.MissedWriteIssues()...); len(issues) > 0 {
		return fmt.Errorf("repair did not finish: %s", issues[0].What)
	}
	return nil
}

// follow polls count until it reaches a total, the parameter all. Meanwhile it shows the progress,
// with the parameter doing as its label. It fails if the count stalls.
func (d *demo) follow(ctx context.Context, doing string, all int,
	count func() (int, error)) error {
	const maxWait = time.Minute
	show := d.env.StartCounting(doing, int64(all))
	defer show.Stop()

	best := 0
	grown := time.Now()
	for {
		// A node that has just started may not respond yet.
		n, err := count()
		if err == nil && n > best {
			show.AddKeys(int64(n - best))
			best = n
			grown = time.Now()
		}

		switch {
		case err == nil && n >= all:
			return nil
		case time.Since(grown) > maxWait && err != nil:
			return err
		case time.Since(grown) > maxWait:
			return fmt.Errorf("%s: stalled at %d of %d keys for %s", doing, best, all,
				maxWait)
		}

		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// pendingHints returns the number of pending hints on the running nodes.
func (d *demo) pendingHints(ctx context.Context) (n int, err error) {
	for _, x := range d.nodes {
		if x.child == nil {
			continue
		}
		r, err := d.ring(ctx, x)
		if err != nil {
			return 0, err
		}
		for _, m := range r.Members {
			n += m.Hints
		}
	}
	return n, nil
}

// keysOf counts the keys that certainly exist and of which n is a replica.
func (d *demo) keysOf(n *demoNode) (keys int) {
	count := func(key string) {
		if d.owns(ring.NodeID(n.id), ring.PartitionOf([]byte(key))) {
			keys++
		}
	}
	for _, name := range d.files {
		count(name)
	}
	for _, account := range d.bank.accounts {
		count(string(account))
	}
	for _, w := range d.written {
		if w.acknowledged {
			count(w.key)
		}
	}
	return keys
}

// treeTraffic is the data that anti-entropy has sent.
type treeTraffic struct{ objects, bytes int64 }

// antiEntropyTraffic sums the anti-entropy metrics of the running nodes.
func (d *demo) antiEntropyTraffic(ctx context.Context) (sum treeTraffic, err error) {
	for _, n := range d.nodes {
		if n.child == nil {
			continue
		}
		if err := AddCounters(ctx, n.child.ready.Admin, map[string]*int64{
			"kvd_antientropy_sent_total":       &sum.objects,
			"kvd_antientropy_sent_bytes_total": &sum.bytes,
		}); err != nil {
			return sum, fmt.Errorf("metrics of %s: %w", n.id, err)
		}
	}
	return sum, nil
}

// AddCounters reads the named counters from the metrics at a node's admin address, and adds each to
// its variable in wanted.
func AddCounters(ctx context.Context, admin string, wanted map[string]*int64) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()

	req, err := http.NewRequestWithContext(ctx, http.MethodGet,
		"http://"+admin+"/metrics", nil)
	if err != nil {
		return err
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()

	lines := bufio.NewScanner(resp.Body)
	found := 0
	for lines.Scan() {
		name, value, _ := strings.Cut(lines.Text(), " ")
		if to := wanted[name]; to != nil {
			x, err := strconv.ParseFloat(value, 64)
			if err != nil {
				return err
			}
			*to += int64(x)
			found++
		}
	}

	if err := lines.Err(); err != nil {
		return err
	}
	if found != len(wanted) {
		return fmt.Errorf("found only %d of %d counters", found, len(wanted))
	}
	return nil
}
