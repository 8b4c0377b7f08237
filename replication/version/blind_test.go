package version

import (
	"strings"
	"testing"
)

// concurrently returns the merge of writes that have not seen each other.
func concurrently(writes ...Sibling) (o Object) {
	for _, s := range writes {
		o = Merge(o, Object{}.Update(nil, s, KeepSiblings), KeepSiblings)
	}
	return o
}

func wantValues(t *testing.T, o Object, now int64, want string) {
	t.Helper()
	var values []string
	for _, s := range o.ValuesAt(now) {
		values = append(values, string(s.Value))
	}
	if got := strings.Join(values, " "); got != want {
		t.Errorf("the values are %q, want %q", got, want)
	}
}

var (
	earlierBlind = Sibling{Dot: Dot{2, 1}, Stamp: 5, Value: []byte("earlier"), IsBlind: true}
	laterBlind   = Sibling{Dot: Dot{1, 1}, Stamp: 7, Value: []byte("later"), IsBlind: true}
)

func TestOnlyABlindValueHidesABlindValue(t *testing.T) {
	wantValues(t, concurrently(earlierBlind, laterBlind), 0, "later")

	withContext := Sibling{Dot: Dot{3, 1}, Stamp: 6, Value: []byte("context")}
	wantValues(t, concurrently(earlierBlind, withContext), 0, "context earlier")
	wantValues(t, concurrently(earlierBlind, withContext, laterBlind), 0, "later context")

	// Either may be all that a replica has yet to purge, with a timestamp from a wrong clock.
	tombstone := Sibling{Dot: Dot{3, 1}, Stamp: 9, Tombstone: true}
	expired := Sibling{Dot: Dot{4, 1}, Stamp: 9, Value: []byte("expired"), Expires: 1, IsBlind: true}
	wantValues(t, concurrently(earlierBlind, tombstone, expired), 1, "earlier")
}

// A hidden value may belong to a write that has yet to repeat itself with a later timestamp.
func TestWriteReplacesNoHiddenValueThatItsContextOmits(t *testing.T) {
	o := concurrently(earlierBlind, laterBlind)
	tombstone := Sibling{Dot: Dot{1, 2}, Stamp: 9, Tombstone: true}
	wantValues(t, o.Update(Clock{laterBlind.Dot}, tombstone, KeepSiblings), 0, "earlier")
	wantValues(t, o.Update(o.Clock, tombstone, KeepSiblings), 0, "")
}
