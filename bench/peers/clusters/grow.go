package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"path/filepath"
	"time"

	"kvd/bench/peers/clusters/driver"
)

// measureGrowth grows a cluster from one node to three beside the steady load, and checks that the
// new nodes alone have all data. See steady.go for that load.
func measureGrowth(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: 1, standalone: t.standalone}, func(c *cluster) error {
		if err := t.loadKeys(c, true); err != nil {
			return err
		}
		bulk := t.bulk()
		if err := t.fill(c, bulk); err != nil {
			return err
		}
		before, err := t.export(c, bulk.Pairs)
		if err != nil {
			return err
		}
		what := fmt.Sprintf("1 to 3 nodes beside %d requests/s, %d MB", t.rate, t.megabytes)
		r, err := t.beside(c, func() error {
			if t.standalone {
				if err := t.convert(c, what); err != nil {
					return err
				}
			}
			// Two nodes join, without a time limit.
			return t.join(c, what, 2, 0)
		})
		if err != nil {
			return err
		}
		t.checkResult(what, r)
		t.record(what, append(latencies(r), worstSecond(r),
			figure{"failed requests", float64(r.Errors())})...)

		err = runWithoutErrors(c, driver.Job{Workload: "readrandom", Keys: uint64(t.keys),
			Callers: min(64, t.keys), Ops: 5 * uint64(t.keys), Verify: true})
		if err != nil {
			return err
		}
		c.nodes[0].kill() // or a quorum read would hide what one of the new nodes lacks
		after, err := t.export(c, bulk.Pairs)
		if err != nil {
			return err
		}
		if after != before {
			return errors.New("the exports before and after the rebalance differ")
		}
		t.record(what, figure{"pairs in both equal exports", float64(bulk.Pairs)})
		return nil
	})
}

// convert makes the standalone node the first member of a cluster.
func (t *turn) convert(c *cluster, what string) error {
	t.logf("  converting the standalone node")
	began := time.Now()
	if _, err := c.kvd(nil, "node", "invite", "n2", "--yes"); err != nil {
		return err
	}
	c.trust = []string{"--tls", filepath.Join("n1", "tls")}
	t.record(what, figure{"s to convert", time.Since(began).Seconds()})
	return nil
}

// export runs "kvd export" for the keys that the benchmark has loaded, checks their number, and
// returns their checksum.
func (t *turn) export(c *cluster, pairs int) (uint64, error) {
	t.logf("  exporting")
	var sum lineSum
	if _, err := c.kvd(&sum, "export", "--jsonl", "-", "--prefix", driver.FillPrefix); err != nil {
		return 0, err
	}
	if sum.lines != pairs {
		return 0, fmt.Errorf("the export has %d pairs, not %d", sum.lines, pairs)
	}
	return sum.sum, nil
}

// lineSum computes a checksum of lines that does not depend on their order.
type lineSum struct {
	lines   int
	sum     uint64
	partial []byte
}

var lineSeed = maphash.MakeSeed()

func (s *lineSum) Write(p []byte) (int, error) {
	for line := range bytes.Lines(p) {
		s.partial = append(s.partial, line...)
		if line[len(line)-1] == '\n' {
			s.lines++
			s.sum += maphash.Bytes(lineSeed, s.partial)
			s.partial = s.partial[:0]
		}
	}
	return len(p), nil
}
