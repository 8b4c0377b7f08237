package replica_test

import (
	"testing"

	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
)

// Under last-writer-wins, a write with a lower timestamp would lose to the value that it replaces.
func TestTimestampExceedsThatOfReplacedValue(t *testing.T) {
	n := newRestartingNode(t)
	const ahead = version.Stamp(60_000) << 16 // one minute ahead of the node's clock
	n.receive(version.Object{}.Update(nil, version.Sibling{
		Dot: version.Dot{Actor: version.MakeActor(n.owner(), 1), Seq: 1}, Stamp: ahead,
	}, version.KeepSiblings))
	if got := n.write().Siblings; len(got) != 1 || got[0].Stamp <= ahead {
		t.Errorf("the key has %+v, want one value with a timestamp above %d", got, ahead)
	}
}

func TestDelayedObjectDoesNotReplaceNewerValue(t *testing.T) {
	n := newRestartingNode(t)
	older, newer := n.write(), n.write()
	n.receive(older)
	if got, _, err := n.Read(n.part, []byte("k")); err != nil || got.Digest() != newer.Digest() {
		t.Errorf("the replica has %+v, %v; want %+v", got, err, newer)
	}
}

func TestHintsAreCountedAfterRestart(t *testing.T) {
	n := newRestartingNode(t)
	n.write()
	n.start()
	if got := n.Hints().Of(n.owner()); got != 1 {
		t.Errorf("%d hints are counted after a restart, want 1", got)
	}
}

// receive merges an object from another node.
func (n *restartingNode) receive(o version.Object) {
	n.do(&replica.Work{Kind: replica.WorkMerge, Object: o, Targets: []uint32{n.owner()}})
}
