package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"

	"kvd/cmd/kvprove/testaddr"
)

const natsBucket = "bench"

// natsConfig is a configuration file, because sync_interval has no command-line flag.
const natsConfig = `server_name: %[1]q
listen: %[2]q
jetstream { store_dir: %[1]q, sync_interval: always }
cluster { name: bench, listen: %[3]q, routes: ["nats://%s", "nats://%s"] }
`

// natsKV is the client of a JetStream bucket on three servers, which sync each write on a majority.
type natsKV struct {
	driver.PointTarget
	ctx      context.Context
	bucket   jetstream.KeyValue
	versions driver.Versions
}

func startNATS(g *group) (bench.Target, error) {
	routes := []string{testaddr.Free(), testaddr.Free(), testaddr.Free()}
	addrs := map[string]string{} // by server name
	for i, route := range routes {
		name := fmt.Sprintf("s%d", i+1)
		addrs[name] = testaddr.Free()
		config := fmt.Appendf(nil, natsConfig, name, addrs[name], route,
			routes[(i+1)%3], routes[(i+2)%3])
		file := filepath.Join(g.dir, name+".conf")
		if err := os.WriteFile(file, config, 0o644); err != nil {
			return nil, err
		}
		if _, err := g.start(name, g.command("nats-server", "--config", file)); err != nil {
			return nil, err
		}
	}

	js, err := connectNATS(g, addrs["s1"])
	if err != nil {
		return nil, err
	}

	var leader string
	err = retry(g.ctx, func() (err error) {
		leader, err = createNATSBucket(g.ctx, js)
		return err
	})
	if err != nil {
		return nil, err
	}

	addr, ok := addrs[leader]
	if !ok {
		return nil, fmt.Errorf("the bucket has the unknown leader %q", leader)
	}

	// Any other server would have to forward each write to the leader.
	if js, err = connectNATS(g, addr); err != nil {
		return nil, err
	}

	bucket, err := js.KeyValue(g.ctx, natsBucket)
	if err != nil {
		return nil, err
	}
	n := &natsKV{ctx: g.ctx, bucket: bucket}
	return n, retry(g.ctx, func() error { return n.Put([]byte("ready"), nil) })
}

func connectNATS(g *group, addr string) (jetstream.JetStream, error) {
	var conn *nats.Conn
	err := retry(g.ctx, func() (err error) { // the server may still be starting
		conn, err = nats.Connect(addr)
		return err
	})
	if err != nil {
		return nil, err
	}
	g.cleanups = append(g.cleanups, conn.Close)
	return jetstream.New(conn)
}

// createNATSBucket creates the bucket unless it exists, and returns the name of its leader.
func createNATSBucket(ctx context.Context, js jetstream.JetStream) (string, error) {
	// A request that precedes the first election may receive no response.
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()

	_, err := js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: natsBucket,
		Replicas: replicas, Storage: jetstream.FileStorage})
	if err != nil {
		return "", err
	}

	stream, err := js.Stream(ctx, "KV_"+natsBucket)
	if err != nil {
		return "", err
	}

	info := stream.CachedInfo().Cluster
	if info == nil || info.Leader == "" {
		return "", errors.New("the bucket has no leader")
	}
	return info.Leader, nil
}

func (n *natsKV) Put(key, value []byte) error {
	_, err := n.bucket.Put(n.ctx, string(key), value)
	return err
}

func (n *natsKV) Get(dst, key []byte) ([]byte, bool, error) {
	entry, err := n.bucket.Get(n.ctx, string(key))
	if errors.Is(err, jetstream.ErrKeyNotFound) {
		return dst, false, nil
	} else if err != nil {
		return dst, false, err
	}
	return append(dst, entry.Value()...), true, nil
}

// Swap needs no call of Create, because revision 0 matches a key that does not exist.
func (n *natsKV) Swap(key, value []byte) error {
	return n.versions.Swap(key, func(revision uint64) (uint64, error) {
		// The leader refuses the right revision while it counts the last write as in flight, which
		// may outlast the acknowledgment.
		for tries := 1; ; tries++ {
			next, err := n.bucket.Update(n.ctx, "atomic/"+string(key), value, revision)
			if !errors.Is(err, jetstream.ErrKeyRevisionMismatch) || tries == 10 {
				return next, err
			}
		}
	})
}
