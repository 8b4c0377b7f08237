package cas

import (
	"errors"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The revision of an absent key changes when the key is created and deleted, whether or not the
// tombstone has been purged since.
func TestRevisionNoticesCreateAndDelete(t *testing.T) {
	l := Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 1 }}
	owners, recs := [2]AcceptorState{{Whole: true}, {Whole: true}}, [2]Record{}
	do := func(r Request) Request {
		l.Add(keyNames[0], &r, 0)
		for len(l.Sends) > 0 {
			sends := l.Sends
			l.Sends = nil
			for _, s := range sends {
				for i := range owners {
					response, next, _ := owners[i].Respond(&s.Message, recs[i])
					recs[i] = next
					l.Receive(names[i], &response, 0)
				}
			}
		}
		return r
	}
	putIf := func(revision uint64) error {
		return do(Request{Write: wire.Change{If: wire.IfRevision, At: revision}}).Err
	}
	l.Begin(0)
	for _, purges := range []bool{true, true, false, false} {
		revision := do(Request{IsRead: true}).Revision
		if err := putIf(revision); err != nil {
			t.Fatalf("write at the current revision: %v", err)
		}
		do(Request{Write: wire.Change{Do: wire.DoDelete}})
		if purges {
			recs, l.cache = [2]Record{}, nil
			owners[0].Gen++
			owners[1].Gen++
		}
		if err := putIf(revision); !errors.Is(err, wire.ErrCondition) {
			t.Fatalf("write at an old revision, purged %t: %v", purges, err)
		}
	}
	revision := do(Request{IsRead: true}).Revision
	l.Begin(l.Round)
	if err := putIf(revision); err != nil {
		t.Errorf("a new round changed the revision: %v", err)
	}
}
