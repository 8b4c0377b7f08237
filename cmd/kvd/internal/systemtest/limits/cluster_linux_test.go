package limits

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/demo"
	"kvd/lsm/kv"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/connect"
	"kvd/replication/wire"
)

var kvdBinary string

func TestMain(m *testing.M) {
	netquic.NoBufferWarning()
	dir, err := os.MkdirTemp("", "systemtest")
	if err != nil {
		panic(err)
	}
	defer os.RemoveAll(dir)
	kvdBinary = filepath.Join(dir, "kvd")
	m.Run()
}

var build = sync.OnceValues(func() ([]byte, error) {
	return exec.Command("go", "build", "-o", kvdBinary, "kvd/cmd/kvd").CombinedOutput()
})

func skipUnlessSelected(t *testing.T) {
	if os.Getenv("KVD_TEST_SYSTEM") == "" {
		t.Skip("runs real nodes under limits; set KVD_TEST_SYSTEM=1 to run it")
	}
}

// cluster is a standalone node or the initial members of a cluster.
type cluster struct {
	t      *testing.T
	nodes  []*node
	dir    string
	client *client.ClusterClient
	value  []byte // the largest value of a load
}

func startCluster(t *testing.T, size int, l limits, flags ...string) *cluster {
	if out, err := build(); err != nil {
		t.Fatalf("go build: %v\n%s", err, out)
	}
	c := &cluster{t: t, dir: t.TempDir(), value: payload()}
	var members, addrs []string
	for i := range size {
		n := newNode(t, fmt.Sprint("n", i+1), l)
		c.nodes = append(c.nodes, n)
		members = append(members, n.id+"="+n.Listen)
		addrs = append(addrs, n.Listen)
	}
	config := connect.Config{Addrs: addrs}
	if c.isStandalone() {
		config.KnownNodes = filepath.Join(c.dir, "known_nodes")
		must(t, c.nodes[0].start(flags...))
	} else {
		c.value = c.value[:wire.MaxObjectValueBytes]
		config.TLSDir = c.tlsDir()
		_, err := netquic.CreateAuthority(c.tlsDir())
		must(t, err)
		for _, n := range c.nodes {
			must(t, n.start(append([]string{"--id", n.id, "--tls", c.tlsDir(), "--cluster",
				strings.Join(members, ","), "--buckets", "atomic=linearizable,lww=lww"}, flags...)...))
		}
	}
	must(t, retry(hangTimeout, func() (err error) {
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

func (c *cluster) tlsDir() string { return filepath.Join(c.dir, "tls") }

// kvd runs a command against n.
func (c *cluster) kvd(n *node, args ...string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*hangTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, kvdBinary, append(args, "--addr", n.Listen)...)
	if !c.isStandalone() {
		cmd.Args = append(cmd.Args, "--tls", c.tlsDir())
	}
	cmd.Env = append(demo.WithoutSettings(os.Environ()), "XDG_CONFIG_HOME="+c.dir)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("kvd %s at %s: %w: %s", strings.Join(args, " "), n.id, err, out)
	}
	return nil
}

// join starts n as a new member. It does not wait for the partitions to move.
func (c *cluster) join(n *node) error {
	return n.start("--id", n.id, "--tls", c.tlsDir(), "--join", c.nodes[0].Listen+","+c.nodes[1].Listen)
}

// awaitMembers waits until the cluster has count members that all have their partitions.
func (c *cluster) awaitMembers(count int, limit time.Duration) error {
	return retry(limit, func() error {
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
	err = retry(hangTimeout, func() error {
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
