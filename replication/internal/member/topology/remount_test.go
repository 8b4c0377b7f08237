package topology_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// An owner runs on an empty directory while most voters are down, and then gets its volume back.
func TestUnrecordedDiskCompletesNoQuorum(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	tag := "k"
	owners, others := s.Owners(tag)
	for !isVoter(others[0]) || !isVoter(others[1]) {
		tag += "k"
		owners, others = s.Owners(tag)
	}
	writer, stale, remounted := owners[0], owners[1], owners[2]
	var writes []*wire.Op
	for i, bucket := range []string{"", "", "", "", "atomic/"} {
		key := fmt.Sprint(bucket, "{", tag, "}", i)
		old, err := s.Put(writer, key, "old", ring.All, true)
		if err != nil {
			t.Fatal(err)
		}
		op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("new"), Level: ring.Quorum,
			Strict: true, Durability: lsm.Sync}
		if i/2 == 1 {
			op.Context, op.HasContext = old.Context, true
		}
		writes = append(writes, op)
	}

	others[0].Crash()
	others[1].Crash()
	remounted.Stop()
	volume := remounted.Disk
	remounted.Disk = s.NewDisk()
	remounted.Start()
	s.RunFor(time.Minute)
	mustPut(t, s, remounted, tag, "the other owners are a quorum")
	stale.Crash()
	s.RunFor(10 * time.Second)
	var acknowledged []string
	for i, op := range writes {
		if _, err := s.Call([]*sim.Node{writer, remounted}[i%2], op); err == nil {
			acknowledged = append(acknowledged, string(op.Key))
		}
	}

	writer.Crash()
	remounted.Stop()
	remounted.Disk = volume
	remounted.Start()
	stale.Start()
	s.RunFor(10 * time.Second)
	for _, key := range acknowledged {
		wantValueOrError(t, s, stale, key, "new")
	}
}
