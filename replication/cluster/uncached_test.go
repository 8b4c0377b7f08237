package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/internal/core"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestUncachedRequestsOfAMemberOverlap(t *testing.T) {
	if !overlapsReads {
		t.Skip("only the workers overlap reads on this system")
	}
	disks := []*testnode.ColdDisk{testnode.NewColdDisk(), testnode.NewColdDisk(), testnode.NewColdDisk()}
	l := newLocalClusterOn(t, 3, func(i int) lsm.Options { return lsm.Options{FS: disks[i]} })
	l.awaitBootstrap()
	run := func(prefix string, op wire.Op) (resps [][]byte) {
		var reqs [][]byte
		for i := range testnode.ColdKeys {
			op.Key, op.Level = fmt.Append(nil, prefix, i), ring.All
			reqs = append(reqs, op.AppendTo(nil))
		}
		resps = make([][]byte, testnode.ColdKeys)
		l.nodes[0].callCoreAll(time.Now().Add(testnode.HangTimeout), core.Ordinary, reqs, resps, nil)
		return resps
	}
	put := func(prefix string) {
		for _, resp := range run(prefix, wire.Op{Kind: wire.KindWrite, Value: testnode.ColdValue}) {
			if _, err := wire.DecodeResponse(resp); err != nil {
				t.Fatal(err)
			}
		}
	}
	for _, prefix := range []string{"read", "overwritten", "unreadable"} {
		put(prefix)
	}
	if err := l.nodes[0].node.DB().Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	for i, resp := range run("read", wire.Op{Kind: wire.KindRead}) {
		if !bytes.Contains(resp, testnode.ColdValue) {
			t.Fatalf("key %d: %q", i, resp)
		}
	}
	disks[0].CheckOverlap(t, "a read")
	put("overwritten")
	disks[0].CheckOverlap(t, "a write")

	disks[0].Mu.Lock()
	disks[0].Failure = errors.New("unreadable sector")
	disks[0].Mu.Unlock()
	for i, resp := range run("unreadable", wire.Op{Kind: wire.KindRead}) {
		if _, err := wire.DecodeResponse(resp); err == nil && !bytes.Contains(resp, testnode.ColdValue) {
			t.Errorf("the failed read of key %d returned %q", i, resp)
		}
	}
}
