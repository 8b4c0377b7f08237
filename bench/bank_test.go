package bench

import (
	"errors"
	"strings"
	"sync"
	"testing"
)

// fakeBank is a Bank in memory. If tear is set, it applies only the debit of each transfer.
type fakeBank struct {
	mu       sync.Mutex
	balances map[string][]byte
	tear     bool
}

func (f *fakeBank) SetBalances(accounts [][]byte, balance []byte) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.balances == nil {
		f.balances = map[string][]byte{}
	}
	for _, account := range accounts {
		f.balances[string(account)] = balance
	}
	return nil
}

func (f *fakeBank) Transfer(from, to []byte, amount int64) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	next, err := AfterTransfer([2][]byte{from, to}, [2][]byte{f.balances[string(from)], f.balances[string(to)]}, amount)
	if err != nil {
		return err
	}
	if f.balances[string(from)] = next[0]; !f.tear {
		f.balances[string(to)] = next[1]
	}
	return nil
}

func (f *fakeBank) Balances(accounts [][]byte) (values [][]byte, _ error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, account := range accounts {
		values = append(values, f.balances[string(account)])
	}
	return values, nil
}

// With two accounts, a transfer to the payer itself would soon occur, and create money.
func TestCheckTotalFindsTornTransfersAndLostAccounts(t *testing.T) {
	for _, keys := range []uint64{2, accountsPerCall + 1} {
		f, s := newFake(), Spec{Workload: "transfer", Keys: keys, Ops: 100, Workers: 4}
		transfer := func() (int64, error) {
			if r, err := Run(t.Context(), f, s); err != nil || r.Ops() != s.Ops {
				t.Fatalf("%v: %+v", err, r)
			}
			return CheckTotal(t.Context(), f, s)
		}
		if err := OpenAccounts(t.Context(), f, s); err != nil {
			t.Fatal(err)
		}
		if total, err := transfer(); err != nil || total != int64(keys)*openingBalance {
			t.Errorf("%d accounts have %d: %v", keys, total, err)
		}

		f.tear = true
		_, err := transfer()
		if wrong, ok := errors.AsType[*TotalError](err); !ok || wrong.Got >= wrong.Want {
			t.Errorf("%d accounts after torn transfers: %v", keys, err)
		}

		delete(f.balances, "0000000000000010")
		if _, err := CheckTotal(t.Context(), f, s); err == nil || !strings.Contains(err.Error(), "0000000000000010") {
			t.Errorf("%d accounts, of which one is lost: %v", keys, err)
		}
	}
}

func TestTransfersNeedTwoAccounts(t *testing.T) {
	if _, err := Run(t.Context(), newFake(), Spec{Workload: "transfer", Keys: 1}); err == nil {
		t.Error("the run has started")
	}
}
