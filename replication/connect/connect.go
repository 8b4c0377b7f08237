package connect

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// A ClusterClient detects these interfaces at run time, so a changed signature would go unnoticed.
var (
	_ client.Connector   = (*netquic.Client)(nil)
	_ client.TimedCaller = (*netquic.Client)(nil)
	_ client.FinalCaller = (*netquic.Client)(nil)
)

// Config specifies the nodes to connect to and how to authenticate them. Only Addrs is required.
// At most one of TLSDir, Pin and KnownNodes may be set.
type Config struct {
	// Addrs is the address of a standalone node, or the addresses of one or more members of a
	// cluster. An address is host:port, or a host with the default port 7400. An IPv6 host is
	// enclosed in brackets.
	Addrs []string
	// TLSDir is the directory with ca.pem, the certificate of the cluster's CA.
	TLSDir string
	// Cert is the name of a client certificate, for a cluster that requires one. The files NAME.pem
	// and NAME.key are read from TLSDir. Like ca.pem, they are read again for each new connection.
	Cert string
	// Pin is the public key of a standalone node, in the form "sha256:..." that the node logs.
	Pin string
	// KnownNodes is the path of the known-nodes file. If TLSDir, Pin and KnownNodes are all empty,
	// the file is $KVD_KNOWN_NODES, or else kvd/known_nodes in [os.UserConfigDir].
	KnownNodes string
	// Token authenticates the client as a user. TokenFile is the path of a file that contains the
	// token; the client reconnects when the file changes. At most one of them may be set.
	Token, TokenFile string
	// Timeout limits Dial and each later request, unless their context has a deadline. The default
	// is 10 s.
	Timeout time.Duration
	// Zone is the zone in which the program runs. The client prefers the replicas in that zone.
	Zone string
}

// Dial connects to the standalone node or the cluster that url specifies:
//
//	[kvd://]HOST[:PORT][,HOST[:PORT]...][?OPTION=VALUE[&OPTION=VALUE...]]
//
// The options are tls, cert, pin, known-nodes, token-file, timeout and zone. They set the
// corresponding fields of a [Config]. Values are encoded as in any URL query. An option that is
// unknown, repeated or empty is an error. A URL cannot contain the token itself, because URLs are
// often logged.
//
// See [Config.Dial] for how the connection is established.
func Dial(ctx context.Context, url string) (*client.ClusterClient, error) {
	cfg, err := parseURL(url)
	if err != nil {
		return nil, fmt.Errorf("invalid kvd URL: %w", err)
	}
	return cfg.Dial(ctx)
}

// Dial connects to the standalone node or the cluster at cfg.Addrs. It returns once a node has been
// authenticated and has responded; the other nodes may be down. While no node is reachable, Dial
// retries until the deadline of ctx, or for cfg.Timeout if ctx has none. It does not retry if
// authentication fails at every address. The error then wraps the cause, such as a
// [*netquic.PinMismatchError], a [*netquic.CertError] or [client.ErrUnauthenticated].
//
// The context applies only to Dial. The client reconnects as needed until the caller closes it.
func (cfg Config) Dial(ctx context.Context) (*client.ClusterClient, error) {
	seeds, err := cfg.validate()
	if err != nil {
		return nil, fmt.Errorf("invalid kvd connection settings: %w", err)
	}
	name := strings.Join(seeds, ",")
	o, err := cfg.transportOptions()
	if err != nil {
		return nil, fmt.Errorf("connect to %s: %w", name, err)
	}
	dial := func(addr string) (client.Caller, error) { return netquic.NewClient(addr, o) }
	c := client.NewClusterClient(seeds, dial, netquic.ErrInDoubt)
	c.Timeout = o.CallTimeout
	c.Zone = cfg.Zone

	_, err = c.Ring(ctx)
	isStandalone := errors.Is(err, client.ErrNoCluster)
	if err == nil || (isStandalone && len(seeds) == 1) {
		return c, nil
	}
	if isStandalone {
		err = fmt.Errorf("a list of addresses requires a cluster: %w", err)
	}
	return nil, errors.Join(fmt.Errorf("connect to %s: %w", name, err), c.Close())
}

// validate checks cfg without any I/O. It returns the addresses as host:port, without duplicates.
func (cfg Config) validate() (seeds []string, err error) {
	for _, addr := range cfg.Addrs {
		if addr, err = parseAddress(addr); err != nil {
			return nil, err
		}
		if !slices.Contains(seeds, addr) {
			seeds = append(seeds, addr)
		}
	}

	switch {
	case len(seeds) == 0:
		return nil, errors.New("no address is specified")
	case cfg.Timeout < 0:
		return nil, fmt.Errorf("timeout %v: must not be negative", cfg.Timeout)
	case cfg.Cert != "" && cfg.TLSDir == "":
		return nil, errors.New("cert requires tls, the directory that contains the certificate")
	case cfg.Pin != "" && cfg.TLSDir != "", cfg.KnownNodes != "" && cfg.Pin+cfg.TLSDir != "":
		// netquic would use one of them and ignore the other.
		return nil, errors.New("tls, pin and known-nodes are mutually exclusive")
	case cfg.Token != "" && cfg.TokenFile != "":
		return nil, errors.New("set either Token or TokenFile, not both")
	case cfg.Pin != "" && len(seeds) > 1:
		return nil, errors.New("pin identifies a single node; use tls with a list of addresses")
	}

	return seeds, nil
}

// TLSOptions loads the transport options that TLSDir, Cert, Pin and KnownNodes specify, for a
// program that calls [netquic.NewClient] itself. It ignores the other fields, including the token.
//
// The server is authenticated by the first of TLSDir, Pin and KnownNodes that is set, or else by
// kvd/known_nodes in [os.UserConfigDir]. Cert applies only with TLSDir. Unlike Dial, TLSOptions
// does not read $KVD_KNOWN_NODES, and does not make paths absolute.
func (cfg Config) TLSOptions() (o netquic.Options, err error) {
	switch {
	case cfg.TLSDir != "" && cfg.Cert != "":
		o.Reload = netquic.CredentialFiles{Dir: cfg.TLSDir, Cert: cfg.Cert}
		o.ClientCert, err = netquic.LoadClient(cfg.TLSDir, cfg.Cert) // includes the CA
	case cfg.TLSDir != "":
		o.Reload = netquic.CredentialFiles{Dir: cfg.TLSDir}
		o.Authority, err = netquic.LoadAuthority(netquic.AuthorityPath(cfg.TLSDir))
	case cfg.Pin != "":
		o.Pin, err = netquic.ParsePin(cfg.Pin)
	case cfg.KnownNodes != "":
		o.KnownServers = cfg.KnownNodes
	default:
		dir, err := os.UserConfigDir()
		if err != nil {
			return o, fmt.Errorf("cannot locate the known-nodes file: %w; set --known-nodes, or "+
				"known-nodes in a URL", err)
		}
		o.KnownServers = filepath.Join(dir, "kvd", "known_nodes")
	}

	return o, err
}

// transportOptions returns the options of Dial for a valid cfg. Their paths are absolute, because
// the files are read again for every handshake.
func (cfg Config) transportOptions() (netquic.Options, error) {
	cfg.KnownNodes = cmp.Or(cfg.KnownNodes, os.Getenv("KVD_KNOWN_NODES"))
	o, err := cfg.TLSOptions()
	switch {
	case err != nil:
		return o, err
	case cfg.Pin != "" && o.Pin == (netquic.Pin{}): // netquic treats it as unset
		return o, errors.New("invalid pin: all digits are zero")
	case strings.HasPrefix(o.KnownServers, "~"): // netquic would create a directory named ~
		return o, fmt.Errorf("known-nodes file %s: ~ is not expanded; use an absolute path",
			o.KnownServers)
	}

	o.CallTimeout = cmp.Or(cfg.Timeout, wire.DefaultTimeout)
	o.KnownServers = absolute(o.KnownServers)
	o.Reload.Dir = absolute(cfg.TLSDir)
	o.Reload.Token = absolute(cfg.TokenFile)
	if cfg.TokenFile != "" {
		o.Token, err = netquic.ReadToken(cfg.TokenFile)
		return o, err
	}
	o.Token = cfg.Token
	return o, netquic.CheckToken(o.Token)
}

// absolute returns a path that stays valid when the program changes its working directory.
func absolute(path string) string {
	if abs, err := filepath.Abs(path); path != "" && err == nil {
		return abs
	}
	return path
}
