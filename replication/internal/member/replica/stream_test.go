package replica_test

import (
	"errors"
	"testing"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
)

func TestRefusedPageKeepsTheStoredTree(t *testing.T) {
	disk, place, key := new(simdisk.Disk), fixture.Placement(3, 3, 0), []byte("k")
	part := ring.PartitionOf(key)
	keep := func([]byte) version.Policy { return version.KeepSiblings }
	source, sourceErr := replica.Open(place.Members[0].ID, new(simdisk.Disk), place, 1, keep)
	target, targetErr := replica.Open(place.Members[1].ID, disk, place, 1, keep)
	start, startErr := replica.BeginIncarnation(disk, 0, 1, 1000)
	if err := errors.Join(sourceErr, targetErr, startErr); err != nil {
		t.Fatal(err)
	}
	write := &replica.Work{Kind: replica.WorkUpdate, Part: part, Key: key, Value: []byte("v")}
	source.Do(write)
	target.RestoreTrees(&start)
	target.Do(replica.HashObjects(part, replica.Selection{}, nil, replica.FirstHashes, nil)) // stores the tree

	disk.LimitFreeSpace(1000) // only for clients
	take := replica.MergePage(part, replica.StreamStep{}, nil)
	take.Entries = []replica.Entry{{Part: part, Key: key, Object: write.Result.Encoded}}
	if target.Do(take); !errors.Is(take.Result.Err, lsm.ErrDiskFull) {
		t.Fatal(take.Result.Err)
	}
	if head := replica.TreeKey(part); len(disk.Between(head, append(head, 0))) == 0 {
		t.Error("the tree is no longer stored")
	}
}
