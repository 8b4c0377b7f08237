package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"

	"kvd/cmd/kvprove/testaddr"
)

// etcdConnections gives 64 callers eight per connection, as in etcd's benchmark.
const etcdConnections = 8

// etcd is the client of three etcd nodes, which sync each write on a majority.
type etcd struct {
	driver.PointTarget
	ctx          context.Context
	conns        []*clientv3.Client
	versions     driver.Versions
	serializable bool // reads ask one node
}

func startEtcd(g *group) (bench.Target, error) {
	var members, urls []string
	for i := range 3 {
		members = append(members, fmt.Sprintf("e%d=http://%s", i+1, testaddr.Free()))
		urls = append(urls, "http://"+testaddr.Free())
	}

	for i, member := range members {
		name, url, _ := strings.Cut(member, "=")
		_, err := g.start(name, g.command("etcd", "--name", name, "--data-dir", name,
			"--listen-peer-urls", url, "--initial-advertise-peer-urls", url,
			"--listen-client-urls", urls[i], "--advertise-client-urls", urls[i],
			"--initial-cluster", strings.Join(members, ","), "--log-level", "error"))
		if err != nil {
			return nil, err
		}
	}

	e := &etcd{ctx: g.ctx}
	for range etcdConnections {
		c, err := clientv3.New(clientv3.Config{Endpoints: urls, DialTimeout: 20 * time.Second,
			Logger: zap.NewNop()})
		if err != nil {
			return nil, err
		}
		e.conns = append(e.conns, c)
		g.cleanups = append(g.cleanups, func() { _ = c.Close() })
	}
	return e, retry(g.ctx, func() error { return e.Put([]byte("ready"), nil) })
}

func (e *etcd) conn() *clientv3.Client { return e.conns[rand.IntN(len(e.conns))] }

func (e *etcd) Put(key, value []byte) error {
	_, err := e.conn().Put(e.ctx, string(key), string(value))
	return err
}

func (e *etcd) Get(dst, key []byte) ([]byte, bool, error) {
	var options []clientv3.OpOption
	if e.serializable {
		options = append(options, clientv3.WithSerializable())
	}
	r, err := e.conn().Get(e.ctx, string(key), options...)
	if err != nil || len(r.Kvs) == 0 {
		return dst, false, err
	}
	return append(dst, r.Kvs[0].Value...), true, nil
}

func (e *etcd) Swap(key, value []byte) error {
	return e.versions.Swap(key, func(version uint64) (uint64, error) {
		name := "atomic/" + string(key)
		r, err := e.conn().Txn(e.ctx).
			If(clientv3.Compare(clientv3.ModRevision(name), "=", int64(version))).
			Then(clientv3.OpPut(name, string(value))).Commit()
		if err != nil {
			return 0, err
		}
		if !r.Succeeded {
			return 0, fmt.Errorf("%s does not have version %d", name, version)
		}
		return uint64(r.Header.Revision), nil
	})
}

func (e *etcd) watch(ctx context.Context, prefix string, ready func(),
	changed func(key []byte)) error {
	responses := e.conn().Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	for r := range responses {
		if err := r.Err(); err != nil {
			return err
		}
		ready()
		for _, event := range r.Events {
			changed(event.Kv.Key)
		}
	}
	return ctx.Err()
}
