package main

import (
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"
)

// measureTransfers runs closed loops of transfers between random accounts on three nodes.
func measureTransfers(ctx context.Context, t *turn) error {
	if t.build == nil {
		return t.withPeer(ctx, func(p *peer) error {
			return t.transferLoops(p.ctx, p, p.target.(bench.Bank), false)
		})
	}
	return t.withCluster(ctx, layout{nodes: peerNodes}, func(c *cluster) error {
		auditor := driver.NewClient(c.config)
		defer auditor.Close()
		return t.transferLoops(c.ctx, c, driver.NewBank(auditor), false, true)
	})
}

// transferLoops opens the accounts, and checks their total after each loop. ways are the values of
// Job.ReadFirst.
func (t *turn) transferLoops(ctx context.Context, s store, bank bench.Bank, ways ...bool) error {
	job := driver.Job{Workload: "transfer", Keys: uint64(t.keys)}
	if err := bench.OpenAccounts(ctx, bank, job.Spec()); err != nil {
		return err
	}

	for _, job.ReadFirst = range ways {
		title := "transfer"
		if job.ReadFirst {
			title += ", read first"
		}
		for _, job.Callers = range t.callers {
			what := fmt.Sprintf("%s, callers: %d", title, job.Callers)
			err := t.closedLoop(s, what, job)
			if err == nil {
				_, err = bench.CheckTotal(ctx, bank, job.Spec())
			}
			if err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
		}
	}
	return nil
}

// etcdTxnOps is etcd's default limit for the operations of a transaction.
const etcdTxnOps = 128

func (e *etcd) SetBalances(accounts [][]byte, balance []byte) error {
	for some := range slices.Chunk(accounts, etcdTxnOps) {
		var puts []clientv3.Op
		for _, account := range some {
			puts = append(puts, clientv3.OpPut(string(account), string(balance)))
		}
		if _, err := e.conn().Txn(e.ctx).Then(puts...).Commit(); err != nil {
			return err
		}
	}
	return nil
}

func (e *etcd) Balances(accounts [][]byte) (values [][]byte, _ error) {
	for some := range slices.Chunk(accounts, etcdTxnOps) {
		r, err := e.conn().Txn(e.ctx).Then(etcdGets(some)...).Commit()
		if err != nil {
			return nil, err
		}
		for i := range some {
			value, _ := etcdRead(r, i)
			values = append(values, value)
		}
	}
	return values, nil
}

// Transfer sends the requests of etcd's STM with prefetching, with one improvement: the balances
// are read from one member, which is safe because the commit compares their revisions.
func (e *etcd) Transfer(from, to []byte, amount int64) error {
	accounts := [2][]byte{from, to}
	conn := e.conn()
	r, err := conn.Txn(e.ctx).Then(etcdGets(accounts[:], clientv3.WithSerializable())...).Commit()
	for isDone := false; err == nil && !isDone; isDone = err == nil && r.Succeeded {
		var values [2][]byte
		var unchanged [2]clientv3.Cmp
		for i, account := range accounts {
			var revision int64
			values[i], revision = etcdRead(r, i)
			unchanged[i] = clientv3.Compare(clientv3.ModRevision(string(account)), "=", revision)
		}
		if values, err = bench.AfterTransfer(accounts, values, amount); err != nil {
			return err
		}
		r, err = conn.Txn(e.ctx).If(unchanged[:]...).
			Then(clientv3.OpPut(string(from), string(values[0])),
				clientv3.OpPut(string(to), string(values[1]))).
			Else(etcdGets(accounts[:])...).Commit()
	}
	return err
}

func etcdGets(keys [][]byte, options ...clientv3.OpOption) (gets []clientv3.Op) {
	for _, key := range keys {
		gets = append(gets, clientv3.OpGet(string(key), options...))
	}
	return gets
}

// etcdRead returns what operation i of a transaction has read.
func etcdRead(r *clientv3.TxnResponse, i int) (value []byte, revision int64) {
	if pairs := r.Responses[i].GetResponseRange().Kvs; len(pairs) > 0 {
		return pairs[0].Value, pairs[0].ModRevision
	}
	return nil, 0
}
