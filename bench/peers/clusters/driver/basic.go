package driver

import (
	"context"
	"errors"

	"kvd/bench"
	"kvd/lsm/kv"
	"kvd/replication/client"
)

// basicTarget is a standalone node that is used through client.Client, whose requests have no
// consistency levels or causal contexts, unlike those of client.ClusterClient. PointTarget supplies
// the methods of bench.Target that no measurement uses.
type basicTarget struct {
	PointTarget
	client *client.Client
}

// run flushes the memtable after a load, so that later reads use the block cache.
func (t basicTarget) run(ctx context.Context, job Job) (*bench.Result, error) {
	result, err := bench.Run(ctx, t, job.Spec())
	if err == nil && job.Workload == "fillrandom" {
		err = t.client.Flush(ctx)
	}
	return result, err
}

func (t basicTarget) Put(key, value []byte) error {
	return t.client.Put(context.Background(), key, value, kv.Sync)
}

func (t basicTarget) Get(dst, key []byte) ([]byte, bool, error) {
	value, err := t.client.Get(context.Background(), key, dst)
	if errors.Is(err, kv.ErrNotFound) {
		return dst, false, nil
	}
	return value, err == nil, err
}

func (t basicTarget) Close() error { return t.client.Close() }
