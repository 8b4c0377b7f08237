package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"kvd/bench"
	"kvd/bench/kvdbank"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/connect"
)

// networkSettings are the flags for connecting to a node or a cluster.
type networkSettings struct {
	knownNodes, pin      string
	tls, cert            string // of a cluster
	tokenFile            string
	connections, streams int
	timeout              time.Duration
}

func (s *networkSettings) addTo(f *pflag.FlagSet) {
	f.IntVar(&s.connections, "connections", 1, "connections per node, used round-robin")
	f.IntVar(&s.streams, "lanes", 1, "QUIC streams per connection, used round-robin")
	f.DurationVar(&s.timeout, "timeout", 10*time.Second,
		"timeout for each request")
	f.StringVar(&s.knownNodes, "known-nodes", os.Getenv("KVD_KNOWN_NODES"),
		"file of pinned node keys (default: $KVD_KNOWN_NODES, or known_nodes in your kvd "+
			"config directory)")
	f.StringVar(&s.tls, "tls", "", "certificate directory of the cluster (has ca.pem)")
	f.StringVar(&s.cert, "cert", "", "name of the client certificate in the --tls directory")
	f.StringVar(&s.tokenFile, "token-file", os.Getenv("KVD_TOKEN_FILE"),
		"file with the token of a user (default: $KVD_TOKEN_FILE, or the token in $KVD_TOKEN)")
	f.StringVar(&s.pin, "pin", "", "expected public key of the node (sha256:...)")
}

// node is a store that sends all requests to one kvd node. It is safe for concurrent use.
type node struct {
	kvdbank.Bank // has its own connections, because only a ClusterClient has transactions

	ctx        context.Context
	client     *client.Client
	durability lsm.Durability
	counters   *counters
}

func dialNode(ctx context.Context, addr string, d lsm.Durability,
	s *networkSettings) (store, error) {
	o, err := s.options()
	if err != nil {
		return nil, err
	}
	c, err := connectTo(ctx, addr, o)
	if err != nil {
		return nil, err
	}
	n := &node{Bank: newBank(ctx, newClusterClient([]string{addr}, o)), ctx: ctx, client: c,
		durability: d, counters: &counters{}}
	n.counters.last, err = n.metrics()
	if err != nil {
		return nil, errors.Join(err, n.Close())
	}
	return n, nil
}

func connectTo(ctx context.Context, addr string, o netquic.Options) (*client.Client, error) {
	c, err := netquic.NewClient(addr, o)
	if err != nil {
		return nil, err
	}
	if err := c.Connect(ctx); err != nil {
		return nil, errors.Join(fmt.Errorf("cannot reach the node at %s: %w", addr, err), c.Close())
	}
	return client.NewClient(c, netquic.ErrInDoubt), nil
}

// options validates the flags and returns the transport options.
func (s *networkSettings) options() (o netquic.Options, err error) {
	if s.timeout <= 0 || s.connections < 1 || s.streams < 1 {
		return o, usagef("--timeout, --connections and --lanes must be positive")
	}
	if s.cert != "" && s.tls == "" {
		return o, usagef("--cert %s requires --tls, the certificate directory", s.cert)
	}

	token := strings.TrimSpace(os.Getenv("KVD_TOKEN"))
	if s.tokenFile != "" {
		if token, err = netquic.ReadToken(s.tokenFile); err != nil {
			return o, &usageError{err}
		}
	}

	cfg := connect.Config{TLSDir: s.tls, Cert: s.cert, Pin: s.pin, KnownNodes: s.knownNodes}
	o, err = cfg.TLSOptions()
	if err != nil && s.tls == "" && s.pin != "" {
		return o, &usageError{err}
	}

	o.Token = token
	o.Reload.Token = s.tokenFile
	o.CallTimeout = s.timeout
	o.Connections = s.connections
	o.Streams = s.streams
	return o, err
}

func (n *node) remote() bool { return true }

func (n *node) warnings() []string {
	if _, err := n.client.Ring(n.ctx); err != nil {
		return nil // a standalone node
	}
	return []string{"the node is a member of a cluster and coordinates every request at QUORUM; " +
		"use --target cluster://HOST:PORT to spread the requests, and to scan"}
}

func (n *node) withDurability(d lsm.Durability) bench.Target {
	return &node{n.Bank, n.ctx, n.client, d, n.counters}
}

func (n *node) Put(key, value []byte) error {
	return n.client.Put(n.ctx, remoteKey(key), value, n.durability)
}

func (n *node) Get(dst, key []byte) ([]byte, bool, error) {
	v, err := n.client.Get(n.ctx, remoteKey(key), dst)
	if errors.Is(err, lsm.ErrNotFound) {
		return dst, false, nil
	}
	return v, err == nil, err
}

func (n *node) Scan(start []byte, limit int, fn func(key, value []byte) bool) (int, error) {
	s := remoteScan{fn: fn}
	return s.result(n.client.Scan(n.ctx, remoteKey(start), keysEnd, max(limit, 0), s.visit))
}

func (n *node) Ping() error { return n.client.Ping(n.ctx) }

func (n *node) Settle() error {
	flush := func() error {
		if err := n.client.Flush(n.ctx); !errors.Is(err, client.ErrDenied) {
			return err
		}
		return nil // only an administrator can flush; still wait for the compactions
	}
	return settle(n.ctx, flush, n.metrics)
}

// metrics fetches the metrics of the node's storage engine.
func (n *node) metrics() (lsm.Metrics, error) {
	text, err := n.client.Status(n.ctx)
	if err != nil {
		return lsm.Metrics{}, err
	}
	var s struct {
		Engine lsm.Metrics `json:"engine"`
	}
	if err := json.Unmarshal(text, &s); err != nil {
		return lsm.Metrics{}, fmt.Errorf("cannot get the node status: %w", err)
	}
	return s.Engine, nil
}

func (n *node) Stats() []bench.Stat {
	m, err := n.metrics()
	if err != nil {
		return []bench.Stat{{Name: "counters", Value: err.Error()}}
	}
	return n.counters.since(m)
}

func (n *node) Close() error { return errors.Join(n.client.Close(), n.Bank.Client.Close()) }
