package demo

import (
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// scaleOut adds a sixth node, and then replaces a killed node with a seventh, while clients write
// and read.
func (d *demo) scaleOut(ctx context.Context) error {
	var joined, replaced time.Duration
	var failed error
	// Clients that never pause would use all processors of the machine, slow the moves down, and
	// add keys that have to move too.
	const pause = 50 * time.Millisecond
	_, during, err := d.runLoad(ctx, load{length: time.Second, pause: pause}, func() {
		joined, failed = d.join(ctx, "n6")
		if failed != nil {
			return
		}
		lost := d.nodes[2]
		lost.kill()
		d.nodes = slices.Delete(d.nodes, 2, 3)
		replaced, failed = d.join(ctx, "n7", "--replace", lost.id)
	})

	if err == nil {
		err = failed
	}
	if err == nil {
		err = d.learnOwners(ctx)
	}
	if err != nil {
		return err
	}

	newcomers := d.nodes[len(d.nodes)-2:]
	d.say("\nAdded n6, which received its share of %s keys in %s. Then killed n3 permanently and "+
		"replaced it with n7 in %s. The clients continued throughout.\n%s",
		display.Count(int64(d.keysOf(newcomers[0]))), display.Duration(joined),
		display.Duration(replaced), during)
	facts := during.facts()
	facts["join_seconds"] = joined.Seconds()
	facts["replace_seconds"] = replaced.Seconds()
	return d.printMeasurements("grow", facts)
}

// join starts a new node and waits until rebalancing is complete.
func (d *demo) join(ctx context.Context, id string, flags ...string) (time.Duration, error) {
	start := time.Now()
	addrs, err := freePorts(1)
	if err != nil {
		return 0, err
	}

	n := &demoNode{id: id, addr: addrs[0], data: filepath.Join(d.temp, id)}
	d.nodes = append(d.nodes, n)
	flags = append(flags, "--id", id, "--join", d.nodes[0].addr)
	if err := d.startNode(ctx, n, flags...); err != nil {
		return 0, fmt.Errorf("%s: %w", id, err)
	}

	const maxWait = 2 * time.Minute
	for {
		m, err := d.client.Members(ctx, nil, false) // nil: list the members, and change nothing
		switch {
		case err == nil && m.Waits == "" && m.Progress.Partitions == 0 && d.isFullyJoined(m):
			return time.Since(start), nil
		case ctx.Err() != nil:
			return 0, ctx.Err()
		case time.Since(start) > maxWait && err != nil:
			return 0, err
		case time.Since(start) > maxWait:
			return 0, fmt.Errorf("rebalancing is unfinished %s after %s joined: %s", maxWait, id,
				m.Waits)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// isFullyJoined reports whether the members are exactly the running nodes, and each has partitions.
func (d *demo) isFullyJoined(m wire.ClusterMembers) bool {
	for _, x := range m.Members {
		if x.State != "full" || x.Partitions == 0 {
			return false
		}
	}
	return len(m.Members) == len(d.nodes)
}

// learnOwners fetches the replicas of every partition.
func (d *demo) learnOwners(ctx context.Context) error {
	r, err := d.ring(ctx, d.nodes[0])
	if err != nil {
		return err
	}
	d.owners = make([][]ring.NodeID, len(r.Owners))
	for part, owners := range r.Owners {
		for _, i := range owners {
			d.owners[part] = append(d.owners[part], r.Members[i].ID)
		}
	}
	return nil
}

func (d *demo) owns(id ring.NodeID, part ring.Partition) bool {
	return slices.Contains(d.owners[part], id)
}
