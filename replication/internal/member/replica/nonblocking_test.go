package replica_test

import (
	"testing"

	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Whatever would block a Work, TryDo has no effect, and a later Do behaves as if it had not been
// tried.
func TestTryDoHasNoEffectIfItWouldBlock(t *testing.T) {
	self := ring.NodeID("a")
	place, err := ring.NewPlacement(1, []ring.Member{{ID: self, Addr: "a:1"}, {ID: "b", Addr: "b:1"}}, 2)
	if err != nil {
		t.Fatal(err)
	}
	key := []byte("k")
	part := ring.PartitionOf(key)
	actor := version.MakeActor(ring.NodeID("b").Number(), 1)
	other := version.Object{}.Update(nil, version.Sibling{
		Dot: version.Dot{Actor: actor, Seq: 1}, Stamp: 1, Value: []byte("theirs"),
	}, version.KeepSiblings)
	update := func() *replica.Work {
		return &replica.Work{Kind: replica.WorkUpdate, Part: part, Key: key, Value: []byte("ours"), Blind: true}
	}
	merge := func() *replica.Work {
		return &replica.Work{Kind: replica.WorkMerge, Part: part, Key: key, Object: other}
	}
	read := func() *replica.Work { return &replica.Work{Kind: replica.WorkRead, Part: part, Key: key} }
	large := func(w *replica.Work) *replica.Work { w.Value = make([]byte, replica.MaxInlineBytes+1); return w }
	largeMerge := func() *replica.Work {
		w := merge()
		w.Object = other.Update(nil, version.Sibling{
			Dot: version.Dot{Actor: actor, Seq: 2}, Stamp: 2, Value: make([]byte, replica.MaxInlineBytes),
		}, version.KeepSiblings)
		return w
	}
	hinted := func(w *replica.Work) *replica.Work { w.Targets = []uint32{ring.NodeID("b").Number()}; return w }
	lock := func(r *replica.Replica, _ *simdisk.Disk) func() {
		replica.Inspect(r).PartitionLock(part).Lock()
		return replica.Inspect(r).PartitionLock(part).Unlock
	}
	busy := func(_ *replica.Replica, d *simdisk.Disk) func() {
		d.WouldBlock = true
		return func() { d.WouldBlock = false }
	}
	busyWrite := func(_ *replica.Replica, d *simdisk.Disk) func() {
		d.Tries = 5 // the read succeeds, the write after it does not
		return func() {}
	}
	forgot := func(r *replica.Replica, _ *simdisk.Disk) func() {
		replica.Inspect(r).MarkHandedOff(part)
		return func() {}
	}
	sibling := func(r *replica.Replica, _ *simdisk.Disk) func() {
		if r.Do(large(update())); replica.Inspect(r).LastDotSeq(part) != 1 {
			t.Fatal("no large value")
		}
		return func() {}
	}
	free := func(*replica.Replica, *simdisk.Disk) func() { return func() {} }
	for name, c := range map[string]struct {
		block func(*replica.Replica, *simdisk.Disk) func()
		work  *replica.Work
	}{
		"update, partition locked":     {lock, update()},
		"merge, partition locked":      {lock, merge()},
		"update, read waits":           {busy, update()},
		"merge, read waits":            {busy, merge()},
		"read waits":                   {busy, read()},
		"update, write waits":          {busyWrite, update()},
		"merge, write waits":           {busyWrite, merge()},
		"update, large value":          {free, large(update())},
		"merge, large object":          {free, largeMerge()},
		"update, hints":                {free, hinted(update())},
		"merge, hints":                 {free, hinted(merge())},
		"update, incarnation to raise": {forgot, update()},
		"merge, object becomes large":  {sibling, merge()},
		"a scan":                       {free, &replica.Work{Kind: replica.WorkScan, Part: part, Limit: 10}},
	} {
		t.Run(name, func(t *testing.T) {
			disk := new(simdisk.Disk)
			r, err := replica.Open(self, disk, place, 7, func([]byte) version.Policy { return version.KeepSiblings })
			if err != nil {
				t.Fatal(err)
			}
			free := c.block(r, disk)
			batches, seq, changed := disk.Mark(), replica.Inspect(r).LastDotSeq(part), r.ObjectsWritten()
			if sync, done := r.TryDo(c.work); done {
				t.Fatalf("done, sync %v, %v", sync, c.work.Result.Err)
			}
			if disk.Mark() != batches || replica.Inspect(r).LastDotSeq(part) != seq || r.ObjectsWritten() != changed {
				t.Error("TryDo had an effect")
			}
			if w := c.work; w.MinBytes() > replica.MaxInlineBytes && disk.Tries > 0 {
				t.Error("the object was read, although the work is known to be too large")
			}
			free()
			disk.Tries = 0
			if r.Do(c.work); c.work.Result.Err != nil {
				t.Fatal(c.work.Result.Err)
			}
			if c.work.Kind == replica.WorkUpdate {
				dot := c.work.Result.Object.Siblings[0].Dot
				if dot.Seq != seq+1 {
					t.Errorf("the dot has number %d, want %d", dot.Seq, seq+1)
				}
			}
		})
	}

	disk := new(simdisk.Disk)
	r, err := replica.Open(self, disk, place, 7, func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	for _, w := range []*replica.Work{update(), merge(), merge()} {
		if sync, done := r.TryDo(w); !sync || !done || w.Result.Err != nil {
			t.Fatalf("nothing to wait for: sync %v, done %v, %v", sync, done, w.Result.Err)
		}
	}
	w := read()
	if sync, done := r.TryDo(w); sync || !done || len(w.Result.Object.Siblings) != 2 {
		t.Fatalf("sync %v, done %v, %+v", sync, done, w.Result.Object)
	}
	disk.Full, disk.Tries = true, 0
	if _, done := r.TryDo(update()); !done {
		t.Error("TryDo treats a full disk as blocking")
	}
}
