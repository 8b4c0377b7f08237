package mirror

import (
	"errors"
	"fmt"
	"reflect"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/client"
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

func TestFailedCopyDoesNotKeepItsPagesForADay(t *testing.T) {
	inWorld(t, "atomic", func(w *world) {
		ctx, c := w.t.Context(), copier{target: w.target.side}
		w.target.put("atomic/z", "newer than the task")
		outdated := &task{key: []byte("atomic/z"), want: []value{{}}}
		err := c.writeHash(ctx, outdated, hashpages.SortedKind, largeSortedSet())
		if !errors.Is(err, client.ErrCondition) {
			w.t.Fatalf("the copy has returned %v", err)
		}
		node := w.target.node.Load()
		sweeper := hashpages.Sweeper{Store: frontend.Alone(node), Node: node}
		w.target.must(sweeper.Pass(ctx, time.Now())) // starts the grace period
		deleted, err := sweeper.Pass(ctx, time.Now().Add(time.Hour))
		if left := len(w.target.contents(w.prefix)); err != nil || deleted == 0 || left != 1 {
			w.t.Errorf("the sweeper has deleted %d keys and left %d, %v", deleted, left, err)
		}
	})
}
