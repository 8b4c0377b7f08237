package cluster

import (
	"flag"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

var deletedKeys = flag.Int("deleted", 20000, "tombstones in TestTombstoneCollectionKeepsUp")

// Tombstone collection must not be limited to one page per partition and grace period. These
// tombstones, all in one partition, would then take minutes.
func TestTombstoneCollectionKeepsUp(t *testing.T) {
	testform.Slow(t)
	if !testform.Race { // there, other tests would leave these nodes too little processor time
		t.Parallel()
	}
	l := newLocalCluster(t, 3, switches{})
	for _, c := range l.nodes {
		c.core.Mutex.Lock()
		c.core.Env.Config.CollectGrace, c.core.Env.Config.CollectInterval = time.Second, 100*time.Millisecond
		*repair.Inspect(c.core.Repair).NextGC = 0
		c.core.Mutex.Unlock()
	}
	began, keys := time.Now(), *deletedKeys
	if testform.Race {
		keys /= 10
	}
	for i := range keys {
		key := fmt.Appendf(nil, "{%d}deleted%010d", i/20000, i)
		o := version.Object{}.Update(nil, version.Sibling{
			Dot:   version.Dot{Actor: version.MakeActor(1, 1), Seq: uint64(i + 1)},
			Stamp: 1, Tombstone: true,
		}, version.KeepSiblings)
		for _, c := range l.nodes {
			w := &replica.Work{Kind: replica.WorkMerge, Part: ring.PartitionOf(key), Epoch: 1, Key: key, Object: o}
			if c.replica.Do(w); w.Result.Err != nil {
				t.Fatal(w.Result.Err)
			}
		}
	}
	written := time.Now()
	left := func() (n int) {
		for _, c := range l.nodes {
			for _, prefix := range []byte{replica.DataPrefix, replica.TombstonePrefix} {
				it := c.replica.Store().Iter([]byte{prefix}, []byte{prefix + 1})
				for it.Next() {
					n++
				}
				if err := it.Close(); err != nil {
					t.Fatal(err)
				}
			}
		}
		return n
	}
	timeout := time.Minute + time.Duration(keys)*time.Millisecond/5
	for n := left(); n > 0; n = left() {
		if time.Since(written) > timeout {
			t.Fatalf("%d entries are left of %d tombstones after %v", n, keys, timeout)
		}
		time.Sleep(100*time.Millisecond + time.Duration(keys)*time.Microsecond)
	}
	t.Logf("%d tombstones, written in %v, are gone %v later", keys,
		written.Sub(began).Round(time.Millisecond), time.Since(written).Round(time.Millisecond))
}
