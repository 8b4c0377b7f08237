package mirror

import (
	"fmt"
	"reflect"
	"testing"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/hashpages"
)

// largeSortedSet returns the fields of a sorted set that needs pages, sorted by name.
func largeSortedSet() []hashpages.Field {
	members := make([]collection.Member, 40)
	for i := range members {
		members[i] = collection.Member{Score: float64(-i), Name: fmt.Appendf(nil, "%030000d", i)}
	}
	return hashpages.ScoreFields(members)
}

func TestLargeSortedSet(t *testing.T) {
	inWorld(t, "atomic", func(w *world) {
		key, want := []byte("atomic/z"), largeSortedSet()
		w.source.must(nil, hashpages.Pairs(hashpages.SortedKind, key, want, func(k, v []byte) error {
			w.source.put(string(k), string(v))
			return nil
		}))
		w.start(w.newMirror())
		w.await()
		have, root, err := readHash(w.t.Context(), w.target.side, key)
		if err != nil || !hashpages.IsRoot(root.Value) ||
			hashpages.KindOf(root.Value) != hashpages.SortedKind || !reflect.DeepEqual(have, want) {
			w.t.Errorf("the copy differs: %d members, root %.20q, %v", len(have), root.Value, err)
		}
	})
}
