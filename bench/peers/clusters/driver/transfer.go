package driver

import (
	"context"

	"kvd/bench/kvdbank"
	"kvd/replication/client"
)

// This file makes target a bench.Bank. It is left out of a source tree that lacks package kvdbank.

// NewBank returns the accounts in a cluster.
func NewBank(c *client.ClusterClient) kvdbank.Bank {
	return kvdbank.Bank{Context: context.Background(), Client: c, Prefix: "atomic/"}
}

func (t *target) Transfer(from, to []byte, amount int64) error {
	if t.readFirst {
		return NewBank(t.client).ReadAndTransfer(from, to, amount)
	}
	return NewBank(t.client).Transfer(from, to, amount)
}

func (t *target) SetBalances(accounts [][]byte, balance []byte) error {
	return NewBank(t.client).SetBalances(accounts, balance)
}

func (t *target) Balances(accounts [][]byte) ([][]byte, error) {
	return NewBank(t.client).Balances(accounts)
}
