// Rueidis tests kvd with the rueidis client. It runs pipelines, scans and locks on a standalone
// node, and writes to a cluster while one of its nodes is killed.
//
// The script ../run starts the nodes and this program.
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/redis/rueidis"

	"kvd/bench/peers/clients"
)

func main() {
	ctx := context.Background()
	// Client-side caching needs invalidation messages, which kvd does not send.
	c, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{os.Getenv("ONE")},
		DisableCache: true})
	if err != nil {
		clients.Check("connects", false, err)
		clients.Finish()
	}
	text := func(c rueidis.Client, k string) (string, error) {
		return c.Do(ctx, c.B().Get().Key(k).Build()).ToString()
	}
	c.Do(ctx, c.B().Flushall().Build())
	c.Do(ctx, c.B().Set().Key("k").Value("v").Build())
	v, err := text(c, "k")
	clients.Check("connects, version "+rueidis.LibVer, v == "v", err)

	var sets rueidis.Commands
	for i := range 1000 {
		sets = append(sets, c.B().Set().Key(fmt.Sprint("scan:", i)).Value("v").Build())
	}
	failed := 0
	for _, r := range c.DoMulti(ctx, sets...) {
		if r.Error() != nil {
			failed++
		}
	}
	clients.Check("a pipeline", failed == 0, failed)

	seen := map[string]bool{}
	at := uint64(0)
	for {
		page, err := c.Do(ctx, c.B().Scan().Cursor(at).Match("scan:*").Build()).AsScanEntry()
		for _, k := range page.Elements {
			seen[k] = true
		}
		at = page.Cursor
		if at == 0 || err != nil {
			break
		}
	}
	clients.Check("SCAN", len(seen) == 1000, len(seen))

	c.Do(ctx, c.B().Set().Key("short").Value("v").Px(50*time.Millisecond).Build())
	time.Sleep(100 * time.Millisecond)
	_, err = text(c, "short")
	clients.Check("expiry", rueidis.IsRedisNil(err), err)

	take := func(who string) error {
		return c.Do(ctx, c.B().Set().Key("lock").Value(who).Nx().Px(time.Minute).Build()).Error()
	}
	release := rueidis.NewLuaScript(clients.Release)
	free := func(who string) int64 {
		n, _ := release.Exec(ctx, c, []string{"lock"}, []string{who}).AsInt64()
		return n
	}
	clients.Check("a lock", take("me") == nil && rueidis.IsRedisNil(take("you")) &&
		free("you") == 0 && free("me") == 1)

	checkCluster(ctx)
	clients.Finish()
}

// checkCluster gives the client one address, so that this node is its primary.
func checkCluster(ctx context.Context) {
	first := clients.Cluster()[0]
	c, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{first},
		DisableCache: true})
	if err != nil {
		clients.Check("cluster mode", false, err)
		return
	}

	clients.Check("cluster mode", len(c.Nodes()) == len(clients.Cluster()), len(c.Nodes()))
	// rueidis sends keyless commands to any node, so a scan changes nodes between its steps.
	k := clients.Keyspace{
		Set: func(k, v string) error {
			return c.Do(ctx, c.B().Set().Key(k).Value(v).Build()).Error()
		},
		Get: func(k string) (string, error) {
			return c.Do(ctx, c.B().Get().Key(k).Build()).ToString()
		},
		Scan: func() (keys []string, err error) {
			for at := uint64(0); ; {
				page, err := c.Do(ctx, c.B().Scan().Cursor(at).Build()).AsScanEntry()
				keys = append(keys, page.Elements...)
				at = page.Cursor
				if at == 0 || err != nil {
					return keys, err
				}
			}
		},
		Keys: func() ([]string, error) {
			return c.Do(ctx, c.B().Keys().Pattern("*").Build()).AsStrSlice()
		},
		Size:  func() (int64, error) { return c.Do(ctx, c.B().Dbsize().Build()).AsInt64() },
		Flush: func() error { return c.Do(ctx, c.B().Flushdb().Build()).Error() },
	}
	k.Check("cluster mode")
	clients.DiesAt(first, k.Set, k.Get)
}
