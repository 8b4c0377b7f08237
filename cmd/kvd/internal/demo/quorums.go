package demo

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/replication/client"
	"kvd/replication/ring"
)

const (
	sloppyBucket = "kvd-demo-sloppy"

	// With two of five nodes down, three in ten of these keys lack a quorum.
	comparedKeys = 100

	// The client repeats a request that lacks a quorum until its deadline, in case a node returns.
	// The demo knows that none will.
	hopelessTimeout = 300 * time.Millisecond
)

// sloppyChange makes sloppy quorums the default of sloppyBucket.
var sloppyChange = ring.Change{Do: ring.Configure,
	Settings: ring.Settings{ring.SloppySetting(sloppyBucket): ring.SloppyOn}}

// compareQuorums makes the same requests in two buckets while two nodes are down. The default
// bucket must serve exactly the keys that have a quorum and never be wrong, and the sloppy one must
// accept every write.
func (d *demo) compareQuorums(ctx context.Context) error {
	strict, missed, err := d.writeAndRead(ctx, demoKeys+"two-down/", d.lacksQuorum)
	if err != nil {
		return fmt.Errorf("default bucket: %w", err)
	}
	if missed > 0 {
		return fmt.Errorf("default bucket: %d reads missed an acknowledged write", missed)
	}

	sloppy, stale, err := d.writeAndRead(ctx, sloppyBucket+"/", func(string) bool { return false })
	if err != nil {
		return fmt.Errorf("sloppy bucket: %w", err)
	}

	d.say("\nWith both nodes down, wrote %d keys to each of two buckets, and read them through "+
		"other nodes.\n  Default bucket: %d writes and %d reads failed for lack of a quorum. No "+
		"read was wrong.\n  Sloppy bucket: every write was accepted, %d of them with a fallback "+
		"replica. Reads can be stale here, and %d were.", comparedKeys,
		comparedKeys-len(strict.puts), strict.refusedReads, sloppy.fallbackWrites, stale)
	return d.printMeasurements("quorums", map[string]any{"default": strict.facts(),
		"sloppy": sloppy.facts(), "sloppy_stale_reads": stale})
}

// lacksQuorum reports whether most replicas of a key have been killed.
func (d *demo) lacksQuorum(key string) bool {
	part := ring.PartitionOf([]byte(key))
	running := 0
	for _, n := range d.nodes {
		if n.direct.Load() != nil && d.owns(ring.NodeID(n.id), part) {
			running++
		}
	}
	return 2*running <= demoReplicas
}

// writeAndRead writes new keys with a prefix, and reads each through another node. Both requests
// must fail for a key that mustFail reports, and succeed for any other. missed counts the reads
// that do not return the acknowledged value.
func (d *demo) writeAndRead(ctx context.Context, prefix string,
	mustFail func(key string) bool) (_ *loadResult, missed int64, _ error) {
	result := new(loadResult)
	var misses atomic.Int64
	group, ctx := errgroup.WithContext(ctx)

	for i := range comparedKeys {
		nodes := d.newRotation(i)
		w := writtenPair{key: fmt.Sprint(prefix, i), value: fmt.Sprint("value ", i)}
		fails := mustFail(w.key)
		timeout := d.env.Client.Timeout
		if fails {
			timeout = hopelessTimeout
		}

		group.Go(func() error {
			step, cancel := context.WithTimeout(ctx, timeout)
			defer cancel()
			sentAt := time.Now()
			done, err := nodes.next().Put(step, []byte(w.key), []byte(w.value),
				client.WriteOptions{})
			result.wrote(w, &done, err, time.Since(sentAt), d.owns, false)
			if err := checkOutcome("write", w.key, fails, err); err != nil {
				return err
			}

			step, cancel = context.WithTimeout(ctx, timeout)
			defer cancel()
			sentAt = time.Now()
			v, err := nodes.get(step, w.key, client.ReadOptions{})
			if err != nil {
				result.refuseRead()
			} else {
				result.read(time.Since(sentAt))
				if len(v.All) != 1 || string(v.All[0]) != w.value {
					misses.Add(1)
				}
			}
			return checkOutcome("read", w.key, fails, err)
		})
	}

	err := group.Wait()
	d.written = append(d.written, result.written...)
	return result, misses.Load(), err
}

// checkOutcome returns an error if a request that has returned err should have ended otherwise.
func checkOutcome(request, key string, mustFail bool, err error) error {
	switch {
	case mustFail && err == nil:
		return fmt.Errorf("the %s of %s succeeded without a quorum", request, key)
	case !mustFail && err != nil:
		return fmt.Errorf("cannot %s %s: %w", request, key, err)
	}
	return nil
}
