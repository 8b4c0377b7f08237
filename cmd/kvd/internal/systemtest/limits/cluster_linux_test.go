package limits

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/kv"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/connect"
	"kvd/replication/wire"
)

// binDir holds the kvd under test. It is empty until build runs.
var binDir string

func TestMain(m *testing.M) {
	netquic.NoBufferWarning()
	m.Run()
	_ = os.RemoveAll(binDir)
}

// build omits the race detector, whose memory would count against the limits.
var build = sync.OnceValue(func() (err error) {
	binDir, err = kvdtest.Build(kvdtest.BuildOptions{})
	return err
})

func skipUnlessSelected(t *testing.T) {
	if os.Getenv("KVD_TEST_SYSTEM") == "" {
		t.Skip("runs real nodes under limits; set KVD_TEST_SYSTEM=1 to run it")
	}
}

// cluster is a standalone node or the initial members of a cluster.
type cluster struct {
	*kvdtest.Cluster
	t      *testing.T
	nodes  []*node
	client *client.ClusterClient
	value  []byte // the largest value of a load
}

func startCluster(t *testing.T, size int, l limits, flags ...string) *cluster {
	must(t, build())
	c := &cluster{t: t, value: payload()}
	if size == 1 {
		c.Cluster = kvdtest.NewStandalone(t)
	} else {
		c.Cluster = kvdtest.NewCluster(t)
	}
	c.Flags = []string{"--http", "127.0.0.1:0", "--redis", "127.0.0.1:0", "--memcached", "127.0.0.1:0"}
	c.Forbidden = []string{"panic", "fatal error: ", "too many open files"}
	c.StartTimeout, c.CommandTimeout = 2*hangTimeout, 5*hangTimeout
	var members, addrs []string
	for i := range size {
		n := c.newNode(fmt.Sprint("n", i+1), l)
		c.nodes = append(c.nodes, n)
		members = append(members, n.ID+"="+n.Addr)
		addrs = append(addrs, n.Addr)
	}
	config := connect.Config{Addrs: addrs}
	if c.isStandalone() {
		config.KnownNodes = c.Path("known")
	} else {
		c.value = c.value[:wire.MaxObjectValueBytes]
		config.TLSDir = c.TLS()
		flags = append([]string{"--cluster", strings.Join(members, ","), "--buckets",
			"atomic=linearizable,lww=lww"}, flags...)
	}
	must(t, testform.Together(len(c.nodes), func(i int) error { return c.start(c.nodes[i], flags...) }))
	must(t, kvdtest.Retry(hangTimeout, func() (err error) {
		c.client, err = config.Dial(t.Context())
		return err
	}))
	t.Cleanup(func() { _ = c.client.Close() })
	if !c.isStandalone() {
		must(t, c.awaitMembers(size, hangTimeout))
	}
	return c
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func (c *cluster) isStandalone() bool { return len(c.nodes) == 1 }

// start starts n and waits until it listens.
func (c *cluster) start(n *node, flags ...string) error {
	if n.cgroup == "" {
		flags = append(slices.Clone(flags), "--memory", fmt.Sprint(n.memoryBytes/mib, "MiB"))
	}
	return c.Start(n.Member, flags...)
}

// join starts n as a new member. It does not wait for the partitions to move.
func (c *cluster) join(n *node) error {
	return c.start(n, "--join", c.nodes[0].Addr+","+c.nodes[1].Addr)
}

// awaitMembers waits until the cluster has count members that all have their partitions.
func (c *cluster) awaitMembers(count int, limit time.Duration) error {
	return kvdtest.Retry(limit, func() error {
		time.Sleep(300 * time.Millisecond)
		m, err := c.client.Members(context.Background(), nil, false)
		if err != nil {
			return err
		}
		isSettled := len(m.Members) == count && m.Progress.Partitions == 0
		for _, member := range m.Members {
			isSettled = isSettled && member.State == "full" && member.Alive == "alive"
		}
		if !isSettled {
			return fmt.Errorf("rebalancing is incomplete: %+v, %+v, %s", m.Members, m.Progress, m.Waits)
		}
		return nil
	})
}

// get returns the newest value of key, or nil if it has none.
func (c *cluster) get(key string) (value []byte, err error) {
	err = kvdtest.Retry(hangTimeout, func() error {
		values, err := c.client.Get(context.Background(), []byte(key), client.ReadOptions{Strict: true})
		if len(values.All) > 0 {
			value = values.All[0]
		}
		if errors.Is(err, kv.ErrNotFound) {
			return nil
		}
		return err
	})
	return value, err
}

func (c *cluster) put(key string, value []byte) error {
	_, err := c.client.Put(context.Background(), []byte(key), value, client.WriteOptions{Strict: true})
	return err
}
