package replica

import (
	"reflect"
	"testing"

	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// The change adds no sibling. Without its dot, a watcher would accept a read of replicas that lack the change.
func TestJournalEntryNamesTheDotOfAChangeOfExpiry(t *testing.T) {
	value := version.Sibling{Dot: version.Dot{Actor: 1, Seq: 1}, Stamp: 1, Value: []byte("v")}
	old := version.Object{}.Update(nil, value, version.KeepSiblings)
	dot := version.Dot{Actor: 2, Seq: 1}
	next, _ := old.ChangeExpiry(version.ExpiryChange{Seen: old.Clock, Expires: 9, Dot: dot, Stamp: 2})

	st := &objectStore{defaultPolicy: func([]byte) version.Policy { return version.KeepSiblings }}
	st.rules.Store(new(ring.Rules))
	key := []byte("b/k")
	want := feed.NewChange(5, key, nil, []version.Sibling{{Dot: dot}})
	if got := st.entryOf(5, key, old.Clock, &next); !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}
