package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"kvd/cmd/kvprove/testaddr"
)

// measureFullDisk fills the disk of one of five nodes. The requests use the HTTP front ends of two
// others, which must forward the writes of the keys that they do not store. Only root can mount the
// small volume.
func (t *turn) measureFullDisk(ctx context.Context) error {
	// The subject is a peer, and only kvd is measured with a full disk.
	if t.build == nil {
		return nil
	}
	if os.Geteuid() != 0 {
		t.logf("  skipping the full disk, which needs root")
		return nil
	}

	l := layout{nodes: 5, hasSmallDisk: true,
		frontEnds: [][]string{{"--http", testaddr.Free()}, {"--http", testaddr.Free()}}}
	return t.withCluster(ctx, l, func(c *cluster) error {
		store := &failingHTTP{failingCluster: newFailingCluster(c)}
		for _, flags := range l.frontEnds {
			store.entries = append(store.entries,
				newHTTPTarget(c.group, "http://"+flags[1]+"/v1/kv/%s"))
		}

		f := &failoverTest{t, c.group, store}
		return f.measure("full disk, five nodes", func() error {
			other := filepath.Join(c.dir, c.nodes[l.nodes-1].id, "other")
			size := fmt.Sprint(smallDiskBytes)
			// head fails when the volume is full.
			_ = exec.Command("sh", "-c", `head -c "$0" /dev/zero >"$1"`, size, other).Run()
			if err := sleep(f.ctx, f.window); err != nil {
				return err
			}

			// A node measures its disk about once per second, which can be longer than the window.
			const maxWait = 15 * time.Second
			for began := time.Now(); c.checkHealth() == nil; time.Sleep(100 * time.Millisecond) {
				if time.Since(began) > maxWait {
					return errors.New("the cluster has not noticed a full disk")
				}
			}
			return nil
		})
	})
}

const smallDiskBytes = 512 << 20

// mountSmallDisk gives a node a volume in memory.
func (c *cluster) mountSmallDisk(x *node) error {
	dir := filepath.Join(c.dir, x.id)
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	options := fmt.Sprintf("size=%d,mode=700", smallDiskBytes)
	out, err := exec.Command("mount", "-t", "tmpfs", "-o", options, "tmpfs", dir).CombinedOutput()
	if err != nil {
		return fmt.Errorf("mount a small volume: %w: %s", err, out)
	}
	c.cleanups = append(c.cleanups, func() { _ = exec.Command("umount", "--lazy", dir).Run() })
	return nil
}

// failingHTTP is a kvd cluster whose clients use HTTP.
type failingHTTP struct {
	*failingCluster
	entries []httpTarget
}

// entry returns the front end for a key. The parity of a key selects its bucket, so key/2 sends
// both buckets to each front end.
func (f *failingHTTP) entry(key int) httpTarget { return f.entries[key/2%len(f.entries)] }

func (f *failingHTTP) put(_ context.Context, key int) error {
	return f.entry(key).Put(f.key(key), []byte(failoverValue))
}

func (f *failingHTTP) get(_ context.Context, key int) error {
	_, _, err := f.entry(key).Get(nil, f.key(key))
	if errors.Is(err, errHTTPNotFound) {
		return nil
	}
	return err
}
