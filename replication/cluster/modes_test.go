package cluster

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/cluster/testdata/singleowner"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The declaration of a mode is all that the nodes of a cluster need. In particular, an owner that lacks the value must
// not serve a read at level ONE itself.
func TestAddedModeRunsInACluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		inMemory := func(int) lsm.Options { return lsm.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20} }
		l := newLocalClusterWith(t, 3, inMemory, func(o *Options) { o.modes = []env.ModeSpec{singleowner.Spec} })
		time.Sleep(5 * time.Second)
		call := func(c *Cluster, op *wire.Op) ([]byte, error) {
			response, _ := LocalCaller{c}.Call(t.Context(), op.AppendTo(nil), nil)
			return wire.DecodeResponse(response)
		}
		key := []byte("solo/{t}k")
		if _, err := call(l.nodes[0], &wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte("value")}); err != nil {
			t.Fatal(err)
		}
		for i, c := range l.nodes {
			body, err := call(c, &wire.Op{Kind: wire.KindRead, Key: key, Level: ring.One})
			if err != nil || !strings.Contains(string(body), "value") {
				t.Errorf("node %d reads %q, %v", i, body, err)
			}
		}
		batch := &wire.Op{Kind: wire.KindBatch, Key: []byte("other/{t}k"), Others: []wire.Write{{Key: key}}}
		if _, err := call(l.nodes[0], batch); err == nil || !strings.Contains(err.Error(), "single-owner buckets") {
			t.Errorf("a batch: %v", err)
		}
		_, err := call(l.nodes[0], fixture.CommitWrites("v", string(key)))
		if !errors.Is(err, wire.ErrNotLinearizable) {
			t.Errorf("a transaction: %v", err)
		}
	})
}
