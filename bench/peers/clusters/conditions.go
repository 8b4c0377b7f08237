package main

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// In the conditional write workload, each client has its own keys and knows their versions, so no
// condition fails.
const (
	conditionKeys = 50 // per client
	bucket        = "counted"
)

// underCondition returns a workload in which each client cycles through its keys. write must write
// a key if it has the given version, and return the new version. underCondition first writes every
// key once.
func underCondition(write func(client int, key string, value []byte, version uint64) (uint64,
	error)) (func(client int, key, value []byte) error, error) {
	versions := make([][conditionKeys]uint64, *clients)
	turns := make([]int, *clients)
	put := func(client int, _, value []byte) (err error) {
		i := turns[client] % conditionKeys
		turns[client]++
		key := fmt.Sprintf("%s/client%03d/%05d", bucket, client, i)
		versions[client][i], err = write(client, key, value, versions[client][i])
		return err
	}
	for c := range *clients {
		for range conditionKeys {
			if err := put(c, nil, make([]byte, 100)); err != nil {
				return nil, err
			}
		}
	}
	return put, nil
}

// unknown matches the errors of kvd versions that lack linearizable buckets.
var unknown = regexp.MustCompile(`no change "bucket"|no linearizable buckets`)

// kvdConditions returns the conditional write workload, or nil if this kvd does not support it.
func kvdConditions(c *replication.ClusterClient) (func(int, []byte, []byte) error, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	change := ring.Change{Do: ring.Bucket, Bucket: bucket, Rule: "linearizable"}
	for {
		_, err := c.Members(ctx, &change, false)
		if err == nil {
			break
		}
		refused, isRefused := errors.AsType[*ring.ChangeError](err)
		switch {
		case errors.Is(err, client.ErrFixedMembers):
			return nil, nil
		case isRefused && unknown.MatchString(refused.Reason):
			return nil, nil
		case !isRefused || ctx.Err() != nil:
			return nil, fmt.Errorf("a linearizable bucket: %w", err)
		}
		time.Sleep(100 * time.Millisecond) // wait for the cluster to form
	}
	return underCondition(func(_ int, key string, value []byte, version uint64) (uint64, error) {
		w, err := c.PutIf(context.Background(), []byte(key), value, client.IfVersion(version),
			client.WriteOptions{})
		return w.Version, err
	})
}

func etcdConditions(conns []*clientv3.Client) (func(int, []byte, []byte) error, error) {
	return underCondition(func(client int, key string, value []byte, version uint64) (uint64,
		error) {
		r, err := conns[client%len(conns)].Txn(context.Background()).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", int64(version))).
			Then(clientv3.OpPut(key, string(value))).Commit()
		if err == nil && !r.Succeeded {
			err = errors.New("another client changed " + key)
		}
		if err != nil {
			return 0, err
		}
		return uint64(r.Header.Revision), nil
	})
}
