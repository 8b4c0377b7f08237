package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"time"

	goredis "github.com/redis/go-redis/v9"
	"github.com/redis/go-redis/v9/logging"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/bench/peers/clusters/driver"
	"kvd/replication/client"
)

var failoverValue = strings.Repeat("v", 100)

// failingCluster is a kvd cluster. Half of its keys are linearizable.
type failingCluster struct {
	*cluster
	client *client.ClusterClient
}

func newFailingCluster(c *cluster) *failingCluster {
	f := &failingCluster{c, driver.NewClient(c.config)}
	c.cleanups = append(c.cleanups, func() { _ = f.client.Close() })
	return f
}

func (*failingCluster) key(i int) []byte {
	return fmt.Append(nil, []string{"plain/", "atomic/"}[i%2], i)
}

func (f *failingCluster) put(ctx context.Context, key int) error {
	_, err := f.client.Put(ctx, f.key(key), []byte(failoverValue), client.WriteOptions{})
	return err
}

func (f *failingCluster) get(ctx context.Context, key int) error {
	_, err := f.client.Get(ctx, f.key(key), client.ReadOptions{})
	return err
}

func (f *failingCluster) servers() (all []*process) {
	for _, x := range f.nodes {
		all = append(all, x.process)
	}
	return all
}

func (f *failingCluster) victim() (*process, error) { return f.nodes[0].process, nil }
func (*failingCluster) prepareStop(*process) error  { return nil }

// failingEtcd is three etcd members. One that is stopped transfers its leadership by itself.
type failingEtcd struct {
	*group
	client *clientv3.Client
}

func (f *failingEtcd) put(ctx context.Context, key int) error {
	_, err := f.client.Put(ctx, strconv.Itoa(key), failoverValue)
	return err
}

func (f *failingEtcd) get(ctx context.Context, key int) error {
	_, err := f.client.Get(ctx, strconv.Itoa(key))
	return err
}

func (f *failingEtcd) servers() []*process      { return slices.Clone(f.processes) }
func (*failingEtcd) prepareStop(*process) error { return nil }

// victim returns the leader. It fails unless all members respond.
func (f *failingEtcd) victim() (leader *process, _ error) {
	ctx, cancel := context.WithTimeout(f.ctx, time.Second)
	defer cancel()
	for i, url := range f.client.Endpoints() {
		status, err := f.client.Status(ctx, url)
		if err != nil {
			return nil, err
		}
		if status.Leader == status.Header.MemberId {
			leader = f.processes[i]
		}
	}
	if leader == nil {
		return nil, errors.New("etcd has no leader")
	}
	return leader, nil
}

func (f *failingEtcd) checkHealth() error {
	_, err := f.victim()
	return err
}

// failingRedis is a Redis Cluster, used through go-redis with its default retries. Its writes do
// not wait for a replica.
type failingRedis struct {
	*group
	client *goredis.ClusterClient
	addrs  map[*process]string
}

func newFailingRedis(s *redisService) *failingRedis {
	logging.Disable()
	f := &failingRedis{group: s.group, addrs: map[*process]string{}}
	var seeds []string
	for _, p := range s.processes {
		f.addrs[p] = "127.0.0.1:" + p.args[slices.Index(p.args, "--port")+1]
		seeds = append(seeds, f.addrs[p])
	}
	f.client = goredis.NewClusterClient(
		&goredis.ClusterOptions{Addrs: seeds, ContextTimeoutEnabled: true})
	s.cleanups = append(s.cleanups, func() { _ = f.client.Close() })
	return f
}

func (f *failingRedis) put(ctx context.Context, key int) error {
	return f.client.Set(ctx, strconv.Itoa(key), failoverValue, 0).Err()
}

func (f *failingRedis) get(ctx context.Context, key int) error {
	if err := f.client.Get(ctx, strconv.Itoa(key)).Err(); err != goredis.Nil {
		return err
	}
	return nil
}

func (f *failingRedis) servers() []*process       { return slices.Clone(f.processes) }
func (f *failingRedis) victim() (*process, error) { return f.processes[0], nil }

// cli runs a command at one server.
func (f *failingRedis) cli(addr string, command ...string) ([]string, error) {
	host, port, _ := net.SplitHostPort(addr)
	out, err := output(f.ctx, f.dir, "redis-cli", append([]string{"-h", host, "-p", port},
		command...)...)
	return strings.Fields(out), err
}

// prepareStop promotes the replica of a primary.
func (f *failingRedis) prepareStop(p *process) error {
	role, err := f.cli(f.addrs[p], "role") // master, its offset, the replica's host and port
	if err != nil || len(role) < 4 || role[0] != "master" {
		return err
	}
	if _, err := f.cli(net.JoinHostPort(role[2], role[3]), "cluster", "failover"); err != nil {
		return err
	}
	return retry(f.ctx, func() error {
		if role, err := f.cli(f.addrs[p], "role"); err != nil || !slices.Contains(role, "slave") {
			return errors.Join(err, errors.New("the replica has not taken over"))
		}
		return nil
	})
}

func (f *failingRedis) checkHealth() error {
	for _, addr := range f.addrs {
		info, err := f.cli(addr, "info", "replication")
		state, stateErr := f.cli(addr, "cluster", "info")
		isReplicated := slices.Contains(info, "master_link_status:up") ||
			slices.Contains(info, "connected_slaves:1")
		if !isReplicated || !slices.Contains(state, "cluster_state:ok") {
			return errors.Join(err, stateErr, fmt.Errorf("%s is not ready", addr))
		}
	}
	return nil
}
