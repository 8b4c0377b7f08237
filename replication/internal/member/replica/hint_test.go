package replica_test

import (
	"errors"
	"fmt"
	"testing"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// inDoubtDisk simulates a briefly full disk: while doubt is set, writes become visible but fail
// with ErrInDoubt.
type inDoubtDisk struct {
	*simdisk.Disk
	doubt bool
}

func (d *inDoubtDisk) Apply(b *lsm.Batch) error {
	err := d.Disk.Apply(b)
	if d.doubt && err == nil {
		return fmt.Errorf("%w: %w", lsm.ErrInDoubt, lsm.ErrDiskFull)
	}
	return err
}

func newInDoubtReplica(t *testing.T, self ring.NodeID, p *ring.Placement) (*replica.Replica, *inDoubtDisk) {
	disk := &inDoubtDisk{Disk: new(simdisk.Disk)}
	r, err := replica.Open(self, disk, p, 1, func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	return r, disk
}

// A hint that is visible but in doubt must be counted. Otherwise its object is deleted as if it had
// no pending hints.
func TestHintInDoubtIsCounted(t *testing.T) {
	p := fixture.Placement(4, 3, 0)
	key := []byte("k")
	part := ring.PartitionOf(key)
	owner, other := p.Owners(part)[0], p.Owners(part)[1]
	r, disk := newInDoubtReplica(t, p.Fallbacks(part)[0], p)
	o := version.Object{}.Update(nil, version.Sibling{
		Dot:   version.Dot{Actor: version.MakeActor(owner.Number(), 1), Seq: 1},
		Stamp: 1, Value: []byte("v"),
	}, version.KeepSiblings)
	writeAsFallback := func(node ring.NodeID) error {
		w := &replica.Work{Kind: replica.WorkMerge, Part: part, Key: key, Object: o,
			Targets: []uint32{node.Number()}}
		r.Do(w)
		return w.Result.Err
	}
	if err := writeAsFallback(other); err != nil {
		t.Fatal(err)
	}
	disk.doubt = true
	if err := writeAsFallback(owner); err == nil {
		t.Fatal("the disk was full")
	}
	disk.doubt = false
	if err := writeAsFallback(owner); err != nil { // the sender repeats it
		t.Fatal(err)
	}
	delivered := []replica.Entry{{Part: part, Key: key, Digest: o.Digest()}}
	done := replica.DeleteHints(replica.ObjectHints, other.Number(), delivered, nil)
	if r.Do(done); done.Result.Err != nil {
		t.Fatal(done.Result.Err)
	}
	got, _, err := r.Read(part, key)
	if err != nil || len(got.Clock) == 0 || r.Hints().Of(owner.Number()) != 1 {
		t.Errorf("the fallback replica has %v, %v, and %d hints, want 1", got, err, r.Hints().Of(owner.Number()))
	}
	done = replica.DeleteHints(replica.ObjectHints, owner.Number(), delivered, nil)
	disk.doubt = true
	r.Do(done)
	if n := r.Hints().Of(owner.Number()); n != 0 {
		t.Errorf("%d hints are counted after the last was deleted", n)
	}
}

// A deletion that is in doubt must update the Merkle tree, or the tree differs from the store from
// then on.
func TestDeletionInDoubtUpdatesMerkleTree(t *testing.T) {
	p := fixture.Placement(4, 3, 0)
	key := []byte("k")
	part := ring.PartitionOf(key)
	owner := p.Owners(part)[0]
	r, disk := newInDoubtReplica(t, owner, p)
	if err := replica.Inspect(r).BuildTree(part); err != nil {
		t.Fatal(err)
	}
	o := version.Object{}.Update(nil, version.Sibling{
		Dot:   version.Dot{Actor: version.MakeActor(owner.Number(), 1), Seq: 1},
		Stamp: 1, Tombstone: true,
	}, version.KeepSiblings)
	r.Do(&replica.Work{Kind: replica.WorkMerge, Part: part, Key: key, Object: o})
	disk.doubt = true
	w := replica.PurgeTombstones(part, []replica.Entry{{Part: part, Key: key, Digest: o.Digest()}}, 0, nil)
	r.Do(w)
	left, _, err := r.Read(part, key)
	if err != nil || len(left.Clock) > 0 || r.Root(part) != 0 {
		t.Errorf("dropped: %v; the store has %v, %v, the tree %x", w.Result.Err, left, err,
			r.Root(part))
	}
}

// The root of an unreadable partition must differ from that of an empty one.
func TestUnreadablePartitionIsNotEmpty(t *testing.T) {
	p := fixture.Placement(4, 3, 0)
	r, _ := newInDoubtReplica(t, p.Owners(0)[0], p)
	if root := r.Root(0); root != replica.UnknownRoot {
		t.Errorf("a partition that was not read has root %x", root)
	}
	if err := replica.Inspect(r).BuildTree(0); err != nil || r.Root(0) != 0 {
		t.Errorf("one that is empty has root %x, %v", r.Root(0), err)
	}
}

// At the hint limit for a target, an owner accepts the write and leaves the repair to anti-entropy.
// A fallback replica, which anti-entropy does not cover, rejects it.
func TestHintsBeyondTheLimit(t *testing.T) {
	p := fixture.Placement(4, 3, 0)
	key := []byte("k")
	part := ring.PartitionOf(key)
	unreachable := p.Owners(part)[1].Number()
	o := version.Object{}.Update(nil, version.Sibling{
		Dot:   version.Dot{Actor: version.MakeActor(unreachable, 1), Seq: 1},
		Stamp: 1, Value: []byte("v"),
	}, version.KeepSiblings)
	for _, c := range []struct {
		node    ring.NodeID
		err     error
		dropped uint64
	}{{p.Owners(part)[0], nil, 1}, {p.Fallbacks(part)[0], replica.ErrHintsFull, 0}} {
		r, _ := newInDoubtReplica(t, c.node, p)
		r.Hints().Add([]uint32{unreachable}, wire.HintsMax)
		w := &replica.Work{Kind: replica.WorkMerge, Part: part, Key: key, Object: o, Targets: []uint32{unreachable}}
		r.Do(w)
		if !errors.Is(w.Result.Err, c.err) || r.Hints().Dropped() != c.dropped {
			t.Errorf("%s: %v, %d dropped, want %v, %d", c.node, w.Result.Err,
				r.Hints().Dropped(), c.err, c.dropped)
		}
		got, _, err := r.Read(part, key)
		if err != nil || (len(got.Clock) > 0) != (c.err == nil) || r.Hints().Of(unreachable) != wire.HintsMax {
			t.Errorf("%s: has %v, %v, and %d hints", c.node, got, err, r.Hints().Of(unreachable))
		}
	}
}
