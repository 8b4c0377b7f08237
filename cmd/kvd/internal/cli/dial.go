package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/connect"
	"kvd/replication/server"
)

// This file has the settings with which commands connect to a node, and the code that connects. It
// ends with other flags and argument checks that several commands share.

const (
	DefaultListen = server.DefaultListen
	DefaultAdmin  = "127.0.0.1:7401"
)

// ClientSettings are the settings of the commands that connect to a node.
type ClientSettings struct {
	Addr           string
	knownNodes     string
	pin            string
	Timeout        time.Duration
	requestTimeout time.Duration // timeout of each request; 0 means Timeout
	TLS, Name      string        // the certificate directory, and this client's name in it
	tokenFile      string        // the file with this client's token; it overrides KVD_TOKEN

	IgnoresToken  bool   // tokenFile and KVD_TOKEN do not apply
	operatorToken string // used if the user specifies no token; see Env.UseNode
}

// AddClientFlags defines the flags that select a node and authenticate it. A client verifies a
// cluster member with the CA in --tls. It verifies a standalone node by the hash of its public key,
// the pin, which comes from --pin or from the known-nodes file.
func (env *Env) AddClientFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&env.Client.Addr, "addr", DefaultListen,
		"address of the node (host:port), or a comma-separated list of cluster members")
	env.AddKnownNodesFlag(cmd, KnownNodesUsage)
	f.StringVar(&env.Client.pin, "pin", "",
		"expected public key of a standalone node (sha256:...); overrides --known-nodes")
	AddTLSFlag(cmd, &env.Client.TLS)
	f.StringVar(&env.Client.Name, "cert", "",
		"name of the client certificate in the --tls directory, for a cluster that requires one")
	f.StringVar(&env.Client.tokenFile, "token-file", "",
		"file with the token of a user, if authentication is enabled (default: the token in "+
			tokenVariable+")")
	f.DurationVar(&env.Client.Timeout, "timeout", 10*time.Second, timeoutUsage(cmd.Name()))
	MarkSettings(f, "addr", "pin", "timeout", "cert", "token-file")
	GroupFlags(f, ClientFlagGroup)
}

const KnownNodesUsage = "file with the trusted public keys of standalone nodes"

// AddKnownNodesFlag defines --known-nodes. Clients look up a node's key in that file, and a local
// node records its key there.
func (env *Env) AddKnownNodesFlag(cmd *cobra.Command, usage string) {
	cmd.Flags().StringVar(&env.Client.knownNodes, "known-nodes", "",
		usage+" (default: kvd/known_nodes in the user's configuration directory)")
	MarkSettings(cmd.Flags(), "known-nodes")
}

// Addrs returns the addresses in --addr.
func (s *ClientSettings) Addrs() []string {
	list := strings.Split(s.Addr, ",")
	for i := range list {
		list[i] = strings.TrimSpace(list[i])
	}
	return list
}

// checkClient validates the client settings. The first call also warns about an ignored --pin.
// Later calls do not, because a command sets TLS itself after it has converted a standalone node.
func (env *Env) checkClient() error {
	s := &env.Client
	env.pinWarning.Do(func() {
		if s.TLS != "" && s.pin != "" {
			fmt.Fprintln(env.Stderr, "kvd: warning: --pin is ignored because --tls is set; the "+
				"node is verified against the cluster's certificate authority")
		}
	})

	for _, addr := range s.Addrs() {
		if err := CheckAddress("addr", addr); err != nil {
			return err
		}
	}

	if s.Timeout <= 0 {
		return Usagef("timeout %v: must be greater than zero", s.Timeout)
	}
	return nil
}

// dial connects to the node at --addr, which must be a single address.
func (env *Env) dial(ctx context.Context) (*client.Client, error) {
	if err := env.checkClient(); err != nil {
		return nil, err
	}
	if len(env.Client.Addrs()) > 1 {
		return nil, Usagef("addr %q: this command takes a single address", env.Client.Addr)
	}
	c, err := env.DialOne(ctx, env.Client.Addr)
	if err != nil {
		return nil, err
	}
	return client.NewClient(c, netquic.ErrInDoubt), nil
}

// DialOne connects to a node, retrying until --timeout. A refused connection fails immediately,
// unless the host name did not resolve at first, which suggests that the node is still starting.
func (env *Env) DialOne(ctx context.Context, addr string) (*netquic.Client, error) {
	c, err := env.Caller(addr)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, env.Client.Timeout)
	defer cancel()

	// last is the error to report. A failure after ctx has ended does not replace an earlier one.
	var last error
	isStarting := false
	for {
		err := c.Connect(ctx)
		if err == nil {
			return c, nil
		}

		if last == nil || ctx.Err() == nil {
			last = err
		}

		_, isUnresolved := errors.AsType[*net.DNSError](err)
		isStarting = isStarting || isUnresolved
		isFinal := (errors.Is(err, netquic.ErrRefused) && !isStarting) || c.Final(err)
		if isUnauthenticated(err) {
			return nil, errors.Join(err, c.Close())
		}
		if isFinal || !Sleep(ctx, dialPause) {
			err = fmt.Errorf("cannot reach the node at %s: %w", addr, last)
			return nil, errors.Join(err, c.Close())
		}
	}
}

// Caller returns a client for addr that connects on first use.
func (env *Env) Caller(addr string) (*netquic.Client, error) {
	s := env.Client
	cfg := connect.Config{TLSDir: s.TLS, Cert: s.Name, Pin: s.pin, KnownNodes: s.knownNodes}
	o, err := cfg.TLSOptions()
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil, &UsageError{Err: err, Hint: tlsHint}
	case err != nil && s.TLS == "" && s.pin != "":
		return nil, &UsageError{Err: err}
	case err != nil:
		return nil, err
	}

	o.Token, err = s.token()
	if err != nil {
		return nil, err
	}

	// With a token file, the client reads the token again later, so that it can be rotated.
	if s.hasToken() {
		o.Reload.Token = s.tokenFile
	}
	o.CallTimeout = cmp.Or(s.requestTimeout, s.Timeout)
	return netquic.NewClient(addr, o)
}

// tokenVariable is the environment variable with the client's token. There is no such flag, because
// other users of a machine can see command lines.
const tokenVariable = "KVD_TOKEN"

// hasToken reports whether the user has specified a token.
func (s *ClientSettings) hasToken() bool {
	return !s.IgnoresToken && (s.tokenFile != "" || os.Getenv(tokenVariable) != "")
}

// token returns the client's token, or "" if it has none.
func (s *ClientSettings) token() (token string, err error) {
	if !s.hasToken() {
		return s.operatorToken, nil
	}

	source := tokenVariable
	if s.tokenFile != "" {
		source = "--token-file"
		token, err = netquic.ReadToken(s.tokenFile)
	} else {
		token = strings.TrimSpace(os.Getenv(tokenVariable))
		err = netquic.CheckToken(token)
	}

	hint := "it must contain only the token that kvd user add or kvd user rotate generated"
	if errors.Is(err, fs.ErrNotExist) {
		hint = "--token-file takes the name of a file; pass the token itself in " + tokenVariable
	}
	if err != nil {
		return "", &UsageError{Err: fmt.Errorf("%s: %w", source, err), Hint: hint}
	}
	return token, nil
}

const tlsHint = "--tls must be a directory with the cluster's ca.pem, plus NAME.pem and NAME.key " +
	"of this node or client; to create one for a new cluster, run: kvd cert init --tls DIR"

// KnownServers returns the path of the known-nodes file.
func (s *ClientSettings) KnownServers() (string, error) {
	o, err := connect.Config{KnownNodes: s.knownNodes}.TLSOptions()
	return o.KnownServers, err
}

// WithClient connects to the node, calls fn and closes the connection.
func (env *Env) WithClient(ctx context.Context, fn func(c *client.Client) error) error {
	c, err := env.dial(ctx)
	if err != nil {
		return err
	}
	return errors.Join(fn(c), c.Close())
}

// CheckAddress validates the syntax of the host:port given for a flag.
func CheckAddress(flag, addr string) error {
	if strings.Contains(addr, "@") { // not quoted, because it may have a password
		return Usagef("%s: must be host:port, without a user name or password", flag)
	}
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return Usagef("%s %q: must be host:port", flag, addr)
	}
	if _, err := net.LookupPort("udp", port); err != nil || (host == "" && flag == "addr") {
		return Usagef("%s %q: must be host:port, with a port from 0 to 65535", flag, addr)
	}
	return nil
}

// DurabilityFlag is --durability.
type DurabilityFlag lsm.Durability

var DurabilityNames = [...]string{lsm.Sync: "sync", lsm.Async: "async", lsm.NoSync: "nosync"}

// Set implements pflag.Value.
func (d *DurabilityFlag) Set(s string) error {
	for i, name := range DurabilityNames {
		if s == name {
			*d = DurabilityFlag(i)
			return nil
		}
	}
	return errors.New("must be sync, async or nosync")
}

// String implements pflag.Value.
func (d *DurabilityFlag) String() string { return DurabilityNames[*d] }

// Type implements pflag.Value.
func (d *DurabilityFlag) Type() string { return "class" }

// AddDurabilityFlag defines --durability.
func AddDurabilityFlag(cmd *cobra.Command, d *DurabilityFlag) {
	cmd.Flags().Var(d, "durability", "durability of the write: sync (survives power loss), "+
		"async (survives a process crash) or nosync (survives only a clean shutdown)")
	MarkSettings(cmd.Flags(), "durability")
}

// NoArgs is like cobra.NoArgs, but returns a UsageError.
func NoArgs(cmd *cobra.Command, args []string) error {
	return ExactArgs(0, "no arguments")(cmd, args)
}

// ExactArgs is like cobra.ExactArgs, but returns a UsageError. what describes the arguments.
func ExactArgs(n int, what string) cobra.PositionalArgs {
	return func(_ *cobra.Command, args []string) error {
		if len(args) != n {
			return Usagef("takes %s, got %s", what, display.Plural(len(args), "argument"))
		}
		return nil
	}
}

// AddTLSFlag defines --tls, the certificate directory of a cluster.
func AddTLSFlag(cmd *cobra.Command, dir *string) {
	cmd.Flags().StringVar(dir, "tls", "", "directory with the cluster's certificates and keys")
	MarkSettings(cmd.Flags(), "tls")
}
