package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/server"
)

const (
	defaultListen = server.DefaultListen
	defaultAdmin  = "127.0.0.1:7401"
)

// clientSettings are the settings of commands that ask a node.
type clientSettings struct {
	addr       string
	knownNodes string
	pin        string
	timeout    time.Duration
	step       time.Duration // of one request of a command that makes many; 0: timeout
	tls, name  string        // of a cluster: directory of certificates, and which of them is ours
}

// addClientFlags gives cmd the flags it takes to reach a node.
func (p *program) addClientFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&p.client.addr, "addr", defaultListen,
		"address of the node (host:port), or a comma-separated list of cluster members")
	p.addKnownNodesFlag(cmd, knownNodesUsage)
	f.StringVar(&p.client.pin, "pin", "",
		"expected public key of a standalone node (sha256:...); overrides --known-nodes")
	addTLSFlag(cmd, &p.client.tls)
	f.StringVar(&p.client.name, "cert", "",
		"name of the client certificate in the --tls directory, for a cluster that requires one")
	f.DurationVar(&p.client.timeout, "timeout", 10*time.Second, timeoutUsage(cmd.Name()))
	setting(f, "addr", "pin", "timeout", "cert")
	groupFlags(f, clientFlagGroup)
}

const knownNodesUsage = "file with the trusted public keys of standalone nodes"

// addKnownNodesFlag is for clients, which look a node's key up there, and for nodes, which leave
// theirs there.
func (p *program) addKnownNodesFlag(cmd *cobra.Command, usage string) {
	cmd.Flags().StringVar(&p.client.knownNodes, "known-nodes", "",
		usage+" (default: kvd/known_nodes in the user's configuration directory)")
	setting(cmd.Flags(), "known-nodes")
}

// addrs are the addresses of --addr.
func (s *clientSettings) addrs() []string {
	list := strings.Split(s.addr, ",")
	for i := range list {
		list[i] = strings.TrimSpace(list[i])
	}
	return list
}

func (s *clientSettings) check() error {
	for _, addr := range s.addrs() {
		if err := checkAddress("addr", addr); err != nil {
			return err
		}
	}
	if s.timeout <= 0 {
		return usagef("timeout %v: must be greater than zero", s.timeout)
	}
	return nil
}

// dial connects to the node. A node that is not there is told at once.
func (p *program) dial(ctx context.Context) (*replication.Client, error) {
	if err := p.client.check(); err != nil {
		return nil, err
	}
	if len(p.client.addrs()) > 1 {
		return nil, usagef("addr %q: this command takes a single address", p.client.addr)
	}
	c, err := p.dialOne(ctx, p.client.addr)
	if err != nil {
		return nil, err
	}
	return replication.NewClient(c, netquic.ErrInDoubt), nil
}

// dialOne connects to a node. One that is not there is told at once, unless its name was not known
// at first: it is being started. One that is slow is waited for.
func (p *program) dialOne(ctx context.Context, addr string) (*netquic.Client, error) {
	c, err := p.caller(addr)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, p.client.timeout)
	defer cancel()
	var last error
	starting := false
	for {
		err := c.Connect(ctx)
		if err == nil {
			return c, nil
		}
		if last == nil || ctx.Err() == nil {
			last = err
		}
		_, unknown := errors.AsType[*net.DNSError](err)
		starting = starting || unknown
		over := errors.Is(err, netquic.ErrRefused) && !starting || c.Final(err)
		if !over {
			select {
			case <-ctx.Done():
				over = true
			case <-time.After(dialPause):
			}
		}
		if over {
			err = fmt.Errorf("cannot reach the node at %s: %w", addr, last)
			return nil, errors.Join(err, c.Close())
		}
	}
}

// caller makes a connection to an address, which is opened when it is used.
func (p *program) caller(addr string) (c *netquic.Client, err error) {
	s := p.client
	o := netquic.Options{CallTimeout: cmp.Or(s.step, s.timeout)}
	switch {
	case s.tls != "":
		err = s.certificate(&o)
	case s.pin != "":
		if o.Pin, err = netquic.ParsePin(s.pin); err != nil {
			err = &usageError{Err: err}
		}
	default:
		o.KnownServers, err = s.knownServers()
	}
	if s.tls != "" && errors.Is(err, fs.ErrNotExist) {
		err = &usageError{Err: err, Hint: tlsHint}
	}
	if err != nil {
		return nil, err
	}
	return netquic.NewClient(addr, o)
}

const tlsHint = "--tls must be a directory with the cluster's ca.pem, plus NAME.pem and NAME.key " +
	"of this node or client; to create one for a new cluster, run: kvd cert init --tls DIR"

// certificate has the client know the nodes of a cluster by their authority, and show a certificate
// of its own if one is named.
func (s *clientSettings) certificate(o *netquic.Options) (err error) {
	if s.name == "" {
		o.Authority, err = netquic.LoadAuthority(filepath.Join(s.tls, netquic.AuthorityCertFile))
		return err
	}
	o.ClientCert, err = netquic.LoadClient(s.tls, s.name)
	return err
}

func (s *clientSettings) knownServers() (string, error) {
	if s.knownNodes != "" {
		return s.knownNodes, nil
	}
	dir, err := os.UserConfigDir()
	if err != nil {
		return "", fmt.Errorf("cannot locate the known-nodes file: %w; set --known-nodes", err)
	}
	return filepath.Join(dir, "kvd", "known_nodes"), nil
}

// withClient runs fn with a connection to the node and closes that.
func (p *program) withClient(ctx context.Context, fn func(c *replication.Client) error) error {
	c, err := p.dial(ctx)
	if err != nil {
		return err
	}
	return errors.Join(fn(c), c.Close())
}

// checkAddress checks a host:port before anything is done with it.
func checkAddress(flag, addr string) error {
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return usagef("%s %q: must be host:port", flag, addr)
	}
	if _, err := net.LookupPort("udp", port); err != nil || host == "" && flag == "addr" {
		return usagef("%s %q: must be host:port, with a port from 0 to 65535", flag, addr)
	}
	return nil
}

// durabilityFlag is --durability.
type durabilityFlag lsm.Durability

var durabilityNames = [...]string{lsm.Sync: "sync", lsm.Async: "async", lsm.NoSync: "nosync"}

func (d *durabilityFlag) Set(s string) error {
	for i, name := range durabilityNames {
		if s == name {
			*d = durabilityFlag(i)
			return nil
		}
	}
	return errors.New("must be sync, async or nosync")
}

func (d *durabilityFlag) String() string { return durabilityNames[*d] }
func (d *durabilityFlag) Type() string   { return "class" }

func addDurabilityFlag(cmd *cobra.Command, d *durabilityFlag) {
	cmd.Flags().Var(d, "durability", "durability of the write: sync (survives power loss), "+
		"async (survives a process crash) or nosync (survives only a clean shutdown)")
	setting(cmd.Flags(), "durability")
}

// noArgs and exactly are cobra's, as usage errors.
func noArgs(cmd *cobra.Command, args []string) error {
	return exactly(0, "no arguments")(cmd, args)
}

func exactly(n int, what string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		if len(args) != n {
			return usagef("takes %s, got %s", what, plural(len(args), "argument"))
		}
		return nil
	}
}

// addTLSFlag is for all that work with a cluster's directory.
func addTLSFlag(cmd *cobra.Command, dir *string) {
	cmd.Flags().StringVar(dir, "tls", "", "directory with the cluster's certificates and keys")
	setting(cmd.Flags(), "tls")
}
