// Package kvdbank implements [bench.Bank] with the Go client, on a standalone node or a cluster.
// It gives kvbench and the comparison with other stores the same requests, and is apart from
// package bench because that knows no store. The package is not part of the stable API.
package kvdbank

import (
	"context"
	"errors"
	"slices"

	"golang.org/x/sync/errgroup"

	"kvd/bench"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// Bank keeps its accounts under Prefix, which must be in a linearizable bucket.
type Bank struct {
	Context context.Context
	Client  *client.ClusterClient
	Prefix  string
}

func (b Bank) key(account []byte) []byte { return slices.Concat([]byte(b.Prefix), account) }

// concurrentGroups is the number of requests that forGroups has in flight.
const concurrentGroups = 32

// forGroups calls fn for the keys of the accounts in each partition, and their indexes. A single
// transaction on all partitions would cost more, and could time out on a small machine.
func (b Bank) forGroups(accounts [][]byte, fn func(keys [][]byte, indexes []int) error) error {
	var keys [ring.Partitions][][]byte
	var indexes [ring.Partitions][]int
	for i, account := range accounts {
		key := b.key(account)
		part := ring.PartitionOf(key)
		keys[part] = append(keys[part], key)
		indexes[part] = append(indexes[part], i)
	}

	calls, running := errgroup.WithContext(context.Background())
	calls.SetLimit(concurrentGroups)
	for part := range keys {
		if len(keys[part]) > 0 && running.Err() == nil {
			calls.Go(func() error { return fn(keys[part], indexes[part]) })
		}
	}
	return calls.Wait()
}

// SetBalances writes the accounts of each partition in one transaction.
func (b Bank) SetBalances(accounts [][]byte, balance []byte) error {
	return b.forGroups(accounts, func(keys [][]byte, _ []int) error {
		var t client.Txn
		for _, key := range keys {
			t.Writes = append(t.Writes, client.TxnWrite{Key: key, Value: balance})
		}
		_, err := b.Client.Transact(b.Context, t)
		return err
	})
}

// Balances reads the accounts of each partition in one transaction.
func (b Bank) Balances(accounts [][]byte) ([][]byte, error) {
	values := make([][]byte, len(accounts))
	return values, b.forGroups(accounts, func(keys [][]byte, indexes []int) error {
		result, err := b.Client.Transact(b.Context, client.Txn{Reads: keys})
		for i, read := range result.Reads {
			values[indexes[i]] = read.Value
		}
		return err
	})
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
