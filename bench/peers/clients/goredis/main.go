// Goredis tests kvd with go-redis. It runs pipelines, scans, locks and counters on a standalone
// node, and writes to a cluster while one of its nodes is killed.
//
// The script ../run starts the nodes and this program.
package main

import (
	"context"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/redis/go-redis/v9"

	"kvd/bench/peers/clients"
)

func main() {
	ctx := context.Background()
	c := redis.NewClient(&redis.Options{Addr: os.Getenv("ONE")})
	c.FlushAll(ctx)
	c.Set(ctx, "k", "v", 0)
	clients.Check("connects, version "+redis.Version(), c.Get(ctx, "k").Val() == "v")

	names := map[string]bool{}
	_, err := c.TxPipelined(ctx, func(p redis.Pipeliner) error {
		for i := range 1000 {
			name := fmt.Sprint("scan:", i)
			names[name] = true
			p.Set(ctx, name, i, 0)
		}
		return nil
	})
	clients.Check("a pipeline in MULTI", err == nil, err)
	seen := c.Scan(ctx, 0, "scan:*", 100).Iterator()
	for seen.Next(ctx) {
		delete(names, seen.Val())
	}
	clients.Check("SCAN", seen.Err() == nil && len(names) == 0, seen.Err(), len(names))

	c.Set(ctx, "short", 1, 50*time.Millisecond)
	time.Sleep(100 * time.Millisecond)
	clients.Check("expiry", c.Get(ctx, "short").Err() == redis.Nil)

	release := redis.NewScript(clients.Release)
	free := func(who string) any { return release.Run(ctx, c, []string{"lock"}, who).Val() }
	mine := c.SetNX(ctx, "lock", "me", time.Minute).Val()
	others := c.SetNX(ctx, "lock", "you", time.Minute).Val()
	clients.Check("a lock", mine && !others && free("you") == int64(0) && free("me") == int64(1))

	var wg sync.WaitGroup
	for range 10 {
		wg.Go(func() {
			for range 100 {
				c.Incr(ctx, "counter")
			}
		})
	}
	wg.Wait()
	clients.Check("a counter", c.Get(ctx, "counter").Val() == "1000", c.Get(ctx, "counter"))

	checkCluster(ctx)
	clients.Finish()
}

func checkCluster(ctx context.Context) {
	plain := redis.NewClient(&redis.Options{Addr: clients.Cluster()[0]})
	keyspace(ctx, plain, func(fn nodeFunc) error { return fn(ctx, plain) }).Check("one address")

	// By default, go-redis keeps sending requests to a dead node for a minute.
	all := redis.NewClusterClient(&redis.ClusterOptions{Addrs: clients.Cluster(),
		ClusterStateReloadInterval: 2 * time.Second})
	k := keyspace(ctx, all, func(fn nodeFunc) error { return all.ForEachMaster(ctx, fn) })
	k.Check("cluster mode")
	primary, err := all.MasterForKey(ctx, "k")
	if err != nil {
		clients.Check("cluster mode has a primary", false, err)
		return
	}
	clients.DiesAt(primary.Options().Addr, k.Set, k.Get)
	k.Check("cluster mode, a node is down")
}

type nodeFunc = func(ctx context.Context, node *redis.Client) error

func keyspace(ctx context.Context, c redis.Cmdable, each func(nodeFunc) error) clients.Keyspace {
	collect := func(list func(node *redis.Client) ([]string, error)) (all []string, err error) {
		var mu sync.Mutex
		err = each(func(_ context.Context, node *redis.Client) error {
			keys, err := list(node)
			mu.Lock()
			defer mu.Unlock()
			all = append(all, keys...)
			return err
		})
		return all, err
	}

	return clients.Keyspace{
		Set:  func(k, v string) error { return c.Set(ctx, k, v, 0).Err() },
		Get:  func(k string) (string, error) { return c.Get(ctx, k).Result() },
		Size: func() (int64, error) { return c.DBSize(ctx).Result() },
		Scan: func() ([]string, error) {
			return collect(func(node *redis.Client) (keys []string, err error) {
				it := node.Scan(ctx, 0, "", 0).Iterator()
				for it.Next(ctx) {
					keys = append(keys, it.Val())
				}
				return keys, it.Err()
			})
		},
		Keys: func() ([]string, error) {
			return collect(func(node *redis.Client) ([]string, error) {
				return node.Keys(ctx, "*").Result()
			})
		},
		Flush: func() error {
			return each(func(ctx context.Context, node *redis.Client) error {
				return node.FlushDB(ctx).Err()
			})
		},
	}
}
