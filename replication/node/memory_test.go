package node_test

import (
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
