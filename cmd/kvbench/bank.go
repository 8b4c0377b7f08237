package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/bench"
	"kvd/bench/kvdbank"
	"kvd/lsm"
	"kvd/replication/client"
)

// accountPrefix keeps the accounts apart from the keys of other workloads. In an embedded target,
// it sorts before them, so that no scan meets an account.
const accountPrefix = "$"

func newBank(ctx context.Context, c *client.ClusterClient) kvdbank.Bank {
	return kvdbank.Bank{Context: ctx, Client: c, Prefix: atomicPrefix + accountPrefix}
}

// openAccounts prepares the workload transfer.
func (m *session) openAccounts(ctx context.Context, spec bench.Spec) error {
	fmt.Fprintf(m.stderr, "%s: opening %s accounts first\n", spec.Workload, m.keys.String())
	if err := bench.OpenAccounts(ctx, m.store, spec); err != nil {
		return fmt.Errorf("opening the accounts: %w", err)
	}
	return nil
}

// checkTotal ends the workload transfer, and adds the outcome to its result.
func (m *session) checkTotal(ctx context.Context, spec bench.Spec, result *bench.Result) error {
	total, err := bench.CheckTotal(ctx, m.store, spec)
	if _, isWrong := errors.AsType[*bench.TotalError](err); isWrong {
		result.Offence = err.Error()
		return err
	}
	if err != nil {
		return fmt.Errorf("checking the total: %w", err)
	}
	result.TargetStats = append(result.TargetStats,
		bench.Stat{Name: "total", Value: fmt.Sprintf("%d, unchanged", total)})
	return nil
}

func embeddedAccount(key []byte) []byte { return slices.Concat([]byte(accountPrefix), key) }

func (e *embedded) SetBalances(accounts [][]byte, balance []byte) error {
	var b lsm.Batch
	for _, account := range accounts {
		b.Put(embeddedAccount(account), balance)
	}
	return e.db.Apply(&b, lsm.Async)
}

func (e *embedded) Transfer(from, to []byte, amount int64) error {
	keys := [2][]byte{embeddedAccount(from), embeddedAccount(to)}
	return e.db.UpdateContext(e.ctx, e.durability, func(t *lsm.Txn) (err error) {
		var values [2][]byte
		for i, key := range keys {
			if values[i], err = t.Get(key); err != nil {
				return err
			}
		}
		next, err := bench.AfterTransfer(keys, values, amount)
		if err != nil {
			return err
		}
		return errors.Join(t.Put(keys[0], next[0]), t.Put(keys[1], next[1]))
	})
}

func (e *embedded) Balances(accounts [][]byte) (values [][]byte, _ error) {
	for _, account := range accounts {
		value, _, err := e.Get(nil, embeddedAccount(account))
		if err != nil {
			return nil, err
		}
		values = append(values, value)
	}
	return values, nil
}
