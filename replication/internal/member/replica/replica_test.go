package replica

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"kvd/replication/ring"
)

// Discarding a tree invalidates a build in progress, even if another build has started since.
func TestDiscardCancelsTreeBuild(t *testing.T) {
	var s merkleState
	first, _ := s.beginBuild()
	s.discard()
	second, started := s.beginBuild()
	if !started {
		t.Fatal("no build starts after the tree was discarded")
	}
	old := new(ring.Tree)
	old.Update(1, 0, 7)
	if s.finishBuild(first, old, nil); s.built {
		t.Error("the cancelled build marked the tree as built")
	}
	if s.finishBuild(second, nil, nil); !s.built || s.tree != nil {
		t.Error("the second build did not produce an empty tree")
	}
}

func TestArena(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	var a Arena
	var want, got [][]byte
	for i := range 200 {
		b := bytes.Repeat([]byte{byte(i)}, r.IntN(2000))
		if i == 100 {
			b = bytes.Repeat([]byte{'l'}, 3*lastChunkBytes)
		}
		want, got = append(want, b), append(got, a.Copy(b))
	}
	for i := range want {
		if !bytes.Equal(got[i], want[i]) || cap(got[i]) != len(got[i]) {
			t.Errorf("copy %d differs from its source, or has spare capacity", i)
		}
	}
}
