package node_test

import (
	"errors"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/budget"
	. "kvd/replication/node"
	"kvd/replication/wire"
)

// Each read released its reservation before its response was counted, which admitted the next read.
func TestResponsesOfFinishedReadsCannotExceedTheBudget(t *testing.T) {
	m := budget.NewMemory(testnode.BudgetBytes)
	n := New(testnode.OpenDB(t, "/db", lsm.Options{}), Options{Memory: m})
	lease := m.NewAccount(nil).NewLease()
	response, held := make([]byte, testnode.ValueBytes), 0
	for range testnode.Values {
		held += len(n.ReserveResponse(lease, wire.KindRead, nil, response, 0))
	}
	if held < testnode.BudgetBytes/4*3 || held > testnode.BudgetBytes {
		t.Errorf("responses of %d bytes were kept", held)
	}
}

func TestBatchOfManyDeletesIsChargedForItsEntries(t *testing.T) {
	m := budget.NewMemory(16 << 20)
	n := New(testnode.OpenDB(t, "/db", lsm.Options{}), Options{Memory: m})
	for count, want := range map[int]error{30_000: nil, 50_000: wire.ErrTxnTooLarge} {
		var b lsm.Batch
		for i := range count {
			b.Delete([]byte{byte(i >> 8), byte(i)})
		}
		r := wire.Request{Kind: wire.KindApply, Ops: wire.AppendOperations(nil, &b)}
		response, _ := n.Call(t.Context(), r.AppendTo(nil), nil)
		if _, err := wire.DecodeResponse(response); !errors.Is(err, want) {
			t.Errorf("%d deletes: %v, want %v", count, err, want)
		}
		if used := m.Metrics().UsedBytes; used != 0 {
			t.Errorf("%d deletes: %d bytes stay reserved", count, used)
		}
	}
}
