// Package kvdbank implements [bench.Bank] with the Go client, on a standalone node or a cluster.
// It gives kvbench and the comparison with other stores the same requests, and is apart from
// package bench because that knows no store. The package is not part of the stable API.
package kvdbank

import (
	"context"
	"errors"
	"slices"

	"kvd/bench"
	"kvd/replication/client"
)

// Bank keeps its accounts under Prefix, which must be in a linearizable bucket.
type Bank struct {
	Context context.Context
	Client  *client.ClusterClient
	Prefix  string
}

func (b Bank) key(account []byte) []byte { return slices.Concat([]byte(b.Prefix), account) }

// SetBalances writes the accounts in one transaction.
func (b Bank) SetBalances(accounts [][]byte, balance []byte) error {
	var t client.Txn
	for _, account := range accounts {
		t.Writes = append(t.Writes, client.TxnWrite{Key: b.key(account), Value: balance})
	}
	_, err := b.Client.Transact(b.Context, t)
	return err
}

// Balances reads the accounts in one transaction.
func (b Bank) Balances(accounts [][]byte) (values [][]byte, _ error) {
	var t client.Txn
	for _, account := range accounts {
		t.Reads = append(t.Reads, b.key(account))
	}
	result, err := b.Client.Transact(b.Context, t)
	for _, read := range result.Reads {
		values = append(values, read.Value)
	}
	return values, err
}

// Transfer takes one request, which adds to both balances.
func (b Bank) Transfer(from, to []byte, amount int64) error {
	from, to = b.key(from), b.key(to)
	_, err := b.Client.Transact(b.Context, client.Txn{
		Checks: []client.Check{{Key: from, If: client.IfAtLeast(amount)}},
		Writes: []client.TxnWrite{
			{Key: from, Add: true, By: -amount}, {Key: to, Add: true, By: amount}}})
	return err
}

// ReadAndTransfer is Transfer for an application that computes the balances itself. It reads both
// in one transaction, and writes them in another if their versions are unchanged.
func (b Bank) ReadAndTransfer(from, to []byte, amount int64) error {
	keys := [2][]byte{b.key(from), b.key(to)}
	for {
		seen, err := b.Client.Transact(b.Context, client.Txn{Reads: keys[:]})
		if err != nil {
			return err
		}
		next, err := bench.AfterTransfer(keys, [2][]byte{seen.Reads[0].Value, seen.Reads[1].Value},
			amount)
		if err != nil {
			return err
		}

		t := client.Txn{AnyCheck: true}
		for i, key := range keys {
			unchanged := client.IfVersion(seen.Reads[i].Version)
			t.Checks = append(t.Checks, client.Check{Key: key, If: unchanged})
			t.Writes = append(t.Writes, client.TxnWrite{Key: key, Value: next[i]})
		}
		if _, err := b.Client.Transact(b.Context, t); !errors.Is(err, client.ErrCondition) {
			return err
		}
	}
}
