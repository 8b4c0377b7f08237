package replica_test

import (
	"encoding/binary"
	"testing"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/version"
)

// The generation is the revision of absent keys, which could repeat if a quorum forgot it.
func TestLearnedPurgeGenerationSurvivesRestart(t *testing.T) {
	disk, place := new(simdisk.Disk), fixture.Placement(3, 3, 0)
	var b lsm.Batch
	promise := cas.AcceptorState{Promised: 1, Whole: true}
	b.Put(replica.PromiseKey(0), promise.AppendTo(make([]byte, replica.DiskIDBytes)))
	if err := disk.Apply(&b); err != nil {
		t.Fatal(err)
	}
	var r *replica.Replica
	restart := func() {
		var err error
		keep := func([]byte) version.Policy { return version.KeepSiblings }
		r, err = replica.Open(place.Members[0].ID, disk, place, 1, keep)
		if err != nil {
			t.Fatal(err)
		}
	}
	learn := func(gen uint64, wantsSync bool) *replica.Work {
		t.Helper()
		w := replica.NewPaxosWork(0, &cas.Message{Kind: cas.Learn, Round: 1, Gen: gen})
		r.Do(w)
		if q := w.Question; w.Result.Err != nil || q.Response.Gen != 7 || q.NeedsSync != wantsSync {
			t.Fatalf("response %+v, needs a sync: %v, error %v", q.Response, q.NeedsSync, w.Result.Err)
		}
		return w
	}
	restart()
	step := replica.StreamStep{Selection: replica.Selection{Gen: 7}, Root: replica.UnknownRoot}
	r.Do(replica.ReadMissing(0, step, nil, nil, 0, nil)) // raises it in memory
	first := learn(7, true)
	learn(7, true) // the first sync has not finished
	r.MarkResponseDurable(first)
	learn(7, false)
	restart()
	learn(0, false)
}

// A copy of a disk lacks what the original has promised and accepted since.
func TestPromiseOfAnotherDiskAllowsNoVote(t *testing.T) {
	const original, restored = 1, 2
	for _, id := range []uint64{original, restored} {
		disk, place := new(simdisk.Disk), fixture.Placement(3, 3, 0)
		var b lsm.Batch
		promise := cas.AcceptorState{Promised: 1, Whole: true}
		b.Put(replica.PromiseKey(0), promise.AppendTo(binary.BigEndian.AppendUint64(nil, original)))
		if err := disk.Apply(&b); err != nil {
			t.Fatal(err)
		}
		keep := func([]byte) version.Policy { return version.KeepSiblings }
		r, err := replica.Open(place.Members[0].ID, disk, place, 1, keep)
		if err != nil {
			t.Fatal(err)
		}
		if r.SetDisk(id); r.CanVote(0) != (id == original) {
			t.Errorf("disk %d votes: %v", id, r.CanVote(0))
		}
	}
}
