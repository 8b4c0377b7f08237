package replica

import (
	"reflect"
	"testing"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

func FuzzStreamNotes(f *testing.F) {
	var tree ring.Tree
	tree.Update(3, 0, 9)
	f.Add((&Selection{Flags: WithRecords, Gen: 300, Complete: LeafSet{1}}).AppendTo(nil))
	f.Add((&PageHeader{Keys: 1, Promise: cas.AcceptorState{Gen: 2, Whole: true}, Leaves: tree.Leaves()}).AppendTo(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		if s, err := DecodeSelection(b); err == nil {
			if again, err := DecodeSelection(s.AppendTo(nil)); err != nil || again != s {
				t.Errorf("%+v became %+v, %v", s, again, err)
			}
		}
		if h, err := DecodePageHeader(b); err == nil {
			if again, err := DecodePageHeader(h.AppendTo(nil)); err != nil || !reflect.DeepEqual(again, h) {
				t.Errorf("%+v became %+v, %v", h, again, err)
			}
		}
	})
}
