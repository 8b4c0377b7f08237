package bench

import (
	"context"
	"fmt"
	"strconv"
)

// Bank is a Target with transactions on several keys. Its accounts use a different set of keys than
// Put, and their values are balances in decimal.
type Bank interface {
	// SetBalances creates or overwrites accounts.
	SetBalances(accounts [][]byte, balance []byte) error
	// Transfer atomically moves an amount between two accounts. It fails if the first has less, and
	// retries after a conflict.
	Transfer(from, to []byte, amount int64) error
	// Balances returns the value of each account, which is nil if it is missing.
	Balances(accounts [][]byte) ([][]byte, error)
}

const (
	// openingBalance is so large that no account runs empty, and every transfer writes.
	openingBalance = 1_000_000_000
	// maxAmount makes amounts differ, so that two halves of transfers rarely cancel each other out.
	maxAmount = 1000

	accountsPerCall = 1 << 16
)

// TotalError means that transfers have created or destroyed money.
type TotalError struct{ Got, Want int64 }

func (e *TotalError) Error() string {
	return fmt.Sprintf("the balances add up to %d instead of %d", e.Got, e.Want)
}

// OpenAccounts gives each key of s the same balance. The workload transfer requires that.
func OpenAccounts(ctx context.Context, b Bank, s Spec) error {
	balance := strconv.AppendInt(nil, openingBalance, 10)
	return forAccounts(ctx, s, func(keys [][]byte) error { return b.SetBalances(keys, balance) })
}

// CheckTotal returns the sum of all balances, and a *TotalError if that has changed since
// OpenAccounts. It must not be called during a run.
func CheckTotal(ctx context.Context, b Bank, s Spec) (int64, error) {
	total := int64(0)
	err := forAccounts(ctx, s, func(keys [][]byte) error {
		values, err := b.Balances(keys)
		if err != nil {
			return err
		}
		for i, value := range values {
			balance, err := ParseBalance(keys[i], value)
			if err != nil {
				return err
			}
			total += balance
		}
		return nil
	})

	if want := int64(s.Keys) * openingBalance; err == nil && total != want {
		err = &TotalError{Got: total, Want: want}
	}
	return total, err
}

// forAccounts calls fn for groups of the keys of s.
func forAccounts(ctx context.Context, s Spec, fn func(keys [][]byte) error) error {
	space, err := NewKeyspace(s.Keys, orDefault(s.KeyBytes, DefaultKeyBytes), s.Seed)
	if err != nil {
		return err
	}

	for first := uint64(0); first < s.Keys && ctx.Err() == nil; first += accountsPerCall {
		keys := make([][]byte, min(accountsPerCall, s.Keys-first))
		for i := range keys {
			keys[i] = space.AppendKey(nil, space.Loaded(first+uint64(i)))
		}
		if err := fn(keys); err != nil {
			return err
		}
	}
	return ctx.Err()
}

// ParseBalance decodes the value of an account.
func ParseBalance(account, value []byte) (int64, error) {
	balance, err := strconv.ParseInt(string(value), 10, 64)
	if err != nil || balance < 0 {
		return 0, fmt.Errorf("account %s has the invalid balance %.30q", account, value)
	}
	return balance, nil
}

// AfterTransfer returns the values of two accounts after an amount has moved from the first to the
// second. It is for a Bank that must read before it writes.
func AfterTransfer(accounts, values [2][]byte, amount int64) (next [2][]byte, _ error) {
	for i, change := range [2]int64{-amount, amount} {
		balance, err := ParseBalance(accounts[i], values[i])
		if err != nil {
			return next, err
		}
		if balance+change < 0 {
			return next, fmt.Errorf("account %s has less than %d", accounts[i], amount)
		}
		next[i] = strconv.AppendInt(nil, balance+change, 10)
	}
	return next, nil
}
