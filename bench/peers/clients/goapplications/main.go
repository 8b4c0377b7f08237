// Goapplications tests go-redis/cache, bsm/redislock and go-redis/redis_rate on a cluster. Each
// instance of a library has one address, and must see the data of the instances on the other nodes.
//
// The script ../run starts the nodes and this program.
package main

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redis/cache/v9"
	"github.com/go-redis/redis_rate/v10"
	"github.com/redis/go-redis/v9"

	"kvd/bench/peers/clients"
)

func main() {
	ctx := context.Background()
	var nodes []*redis.Client
	for _, addr := range clients.Cluster() {
		nodes = append(nodes, redis.NewClient(&redis.Options{Addr: addr}))
	}
	nodes[0].FlushAll(ctx)
	checkCache(ctx, nodes)
	checkLock(ctx, nodes)
	checkExclusion(ctx, nodes)
	checkLimiter(ctx, nodes)
	clients.Finish()
}

// concurrently calls fn n times, spread over the nodes, and returns its errors.
func concurrently(n int, nodes []*redis.Client, fn func(node *redis.Client) error) error {
	errs := make([]error, n)
	var all sync.WaitGroup
	for i := range n {
		all.Go(func() { errs[i] = fn(nodes[i%len(nodes)]) })
	}
	all.Wait()
	return errors.Join(errs...)
}

func checkCache(ctx context.Context, nodes []*redis.Client) {
	type object struct {
		Text   string
		Number int
	}
	a, b := cache.New(&cache.Options{Redis: nodes[0]}), cache.New(&cache.Options{Redis: nodes[1]})
	var got object
	want := object{"text", 42}
	err := errors.Join(a.Set(&cache.Item{Ctx: ctx, Key: "k", Value: want, TTL: time.Hour}),
		b.Once(&cache.Item{Ctx: ctx, Key: "k", Value: &got,
			Do: func(*cache.Item) (any, error) { return object{}, nil }}),
		b.Delete(ctx, "k"))
	clients.Check("go-redis/cache",
		err == nil && got == want && errors.Is(a.Get(ctx, "k", &got), cache.ErrCacheMiss), err, got)
}

func checkLock(ctx context.Context, nodes []*redis.Client) {
	lock, err := redislock.New(nodes[0]).Obtain(ctx, "lock", 10*time.Second, nil)
	clients.Check("redislock, obtain", err == nil, err)
	if err != nil {
		return
	}
	_, err = redislock.New(nodes[1]).Obtain(ctx, "lock", time.Second, nil)
	clients.Check("redislock, held", errors.Is(err, redislock.ErrNotObtained), err)
	err = lock.Refresh(ctx, time.Minute, nil)
	ttl, ttlErr := lock.TTL(ctx)
	clients.Check("redislock, refresh", err == nil && ttl > 10*time.Second, err, ttlErr, ttl)
	err = lock.Release(ctx)
	clients.Check("redislock, release",
		err == nil && errors.Is(lock.Release(ctx), redislock.ErrLockNotHeld), err)
}

// checkExclusion increments a number by a read and a write, which only the lock makes atomic.
func checkExclusion(ctx context.Context, nodes []*redis.Client) {
	retry := &redislock.Options{RetryStrategy: redislock.LinearBackoff(50 * time.Millisecond)}
	err := concurrently(12, nodes, func(node *redis.Client) error {
		lock, err := redislock.Obtain(ctx, node, "guard", time.Minute, retry)
		if err != nil {
			return err
		}
		n, _ := node.Get(ctx, "guarded").Int()
		return errors.Join(node.Set(ctx, "guarded", n+1, 0).Err(), lock.Release(ctx))
	})
	n := nodes[0].Get(ctx, "guarded").Val()
	clients.Check("redislock, mutual exclusion", err == nil && n == "12", err, n)
}

func checkLimiter(ctx context.Context, nodes []*redis.Client) {
	var allowed, waiting atomic.Int64
	err := concurrently(60, nodes, func(node *redis.Client) error {
		r, err := redis_rate.NewLimiter(node).Allow(ctx, "project:123", redis_rate.PerHour(20))
		if err != nil {
			return err
		}
		allowed.Add(int64(r.Allowed))
		if r.RetryAfter > time.Minute {
			waiting.Add(1)
		}
		return nil
	})
	clients.Check("redis_rate", err == nil && allowed.Load() == 20 && waiting.Load() == 40, err,
		allowed.Load(), " ", waiting.Load())
}
