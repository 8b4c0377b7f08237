// Gomemcache tests kvd with the gomemcache client. It covers concurrent callers on separate keys
// and on one counter, expiry, and the failure of a cluster node. gomemcache maps each key to one
// server, so the application must update the server list after a failure.
//
// The script ../run starts the nodes and this program.
package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/bradfitz/gomemcache/memcache"

	"kvd/bench/peers/clients"
)

const callers = 50

func dial(servers ...string) (*memcache.Client, *memcache.ServerList) {
	list := &memcache.ServerList{}
	if err := list.SetServers(servers...); err != nil {
		clients.Check("connects", false, err)
		clients.Finish()
	}
	c := memcache.NewFromSelector(list)
	c.Timeout = 10 * time.Second
	c.MaxIdleConns = callers
	return c, list
}

func item(key, value string, seconds int32) *memcache.Item {
	return &memcache.Item{Key: key, Value: []byte(value), Expiration: seconds}
}

func main() {
	c, _ := dial(os.Getenv("MEMCACHED"))
	err := errors.Join(c.Ping(), c.FlushAll())
	clients.Check("connects", err == nil, err)
	many(c)

	first := c.Add(item("a", "1", 0))
	second := c.Add(item("a", "2", 0))
	clients.Check("add", first == nil && second == memcache.ErrNotStored, first, second)
	first = c.Replace(item("a", "5", 0))
	second = c.Replace(item("none", "2", 0))
	clients.Check("replace", first == nil && second == memcache.ErrNotStored, first, second)
	n, err := c.Increment("a", 37)
	_, second = c.Increment("none", 1)
	clients.Check("counters", n == 42 && second == memcache.ErrCacheMiss, n, err, second)
	cas(c)

	first = errors.Join(c.Set(item("short", "1", 1)), c.Set(item("long", "1", 1)),
		c.Touch("long", 100))
	time.Sleep(1100 * time.Millisecond)
	_, short := c.Get("short")
	_, long := c.GetAndTouch("long", 200)
	clients.Check("expiry", first == nil && short == memcache.ErrCacheMiss && long == nil, first,
		short, long)
	first = c.Delete("long")
	second = c.Delete("long")
	clients.Check("delete", first == nil && second == memcache.ErrCacheMiss, first, second)

	dies()
	clients.Finish()
}

// many writes keys from concurrent callers, and reads them with a multi-key get.
func many(c *memcache.Client) {
	const keys = 2000
	var wg sync.WaitGroup
	names := make([]string, keys)
	errs := make([]error, callers)
	for caller := range callers {
		wg.Go(func() {
			for i := caller; i < keys; i += callers {
				names[i] = fmt.Sprint("key", i)
				one := item(names[i], fmt.Sprint("value\r\n", i), 0)
				one.Flags = uint32(i)
				errs[caller] = errors.Join(errs[caller], c.Set(one))
			}
		})
	}

	wg.Wait()
	err := errors.Join(errs...)
	clients.Check("2000 keys by 50 callers", err == nil, err)
	all, err := c.GetMulti(names)
	equal := 0
	for i, name := range names {
		got := all[name]
		if got != nil && string(got.Value) == fmt.Sprint("value\r\n", i) && got.Flags == uint32(i) {
			equal++
		}
	}
	clients.Check("2000 keys at once, with flags", equal == keys, equal, err)
}

// cas increments one counter from concurrent callers with compare-and-swap. main has left the
// counter "a" at 42, so the 50 callers must bring it to 92.
func cas(c *memcache.Client) {
	var wg sync.WaitGroup
	for range callers {
		wg.Go(func() {
			for err := memcache.ErrCASConflict; err == memcache.ErrCASConflict; {
				var seen *memcache.Item
				if seen, err = c.Get("a"); err != nil {
					return
				}
				var n int
				_, _ = fmt.Sscan(string(seen.Value), &n)
				seen.Value = fmt.Append(nil, n+1)
				err = c.CompareAndSwap(seen)
			}
		})
	}

	wg.Wait()
	seen, err := c.Get("a")
	clients.Check("50 callers add by cas", err == nil && string(seen.Value) == "92", seen, err)
}

// dies checks that a client can continue with the remaining nodes after clients.Dies has killed
// one. After a failed write, it reduces the server list to the nodes that respond.
func dies() {
	servers := strings.Split(os.Getenv("MEMCACHED_CLUSTER"), ",")
	c, list := dial(servers...)
	clients.Dies(func(k, v string) error {
		err := c.Set(item(k, v, 0))
		if err != nil {
			var alive []string
			for _, server := range servers {
				if one, _ := dial(server); one.Ping() == nil {
					alive = append(alive, server)
				}
			}
			return errors.Join(err, list.SetServers(alive...))
		}
		return nil
	}, func(k string) (string, error) {
		got, err := c.Get(k)
		if err != nil {
			return "", err
		}
		return string(got.Value), nil
	})
}
