package daemon

import (
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/cmd/kvd/internal/platform"
	"kvd/netquic"
	"kvd/replication/server"
)

// serveSettings are the settings of "kvd serve".
type serveSettings struct {
	server.Config

	admin                 string // "": the port after that of the node
	memory                cli.ByteSize
	memtable, cache       cli.ByteSize
	drain, scrub          time.Duration
	logLevel              string
	compression           string
	anyAdmin              bool // --insecure-any-admin
	withStdin             bool // shut down when stdin is closed
	http                  httpSettings
	redis, memcached      tcpSettings
	asCache               cacheFlag
	hasUnorderedPipelines bool
	backups               nodebackup.Schedule
	backupAllow           nodebackup.AllowList
	tier                  TierSettings

	client   *cli.ClientSettings // locates the known-nodes file of local clients
	isMember bool                // Config.IsMember until the node is open, then what the node is
}

const serveHelp = `Serve runs a node. A new node is standalone unless --id, --join or --cluster
makes it a member of a cluster. On its first start, the node creates its data directory. A
standalone node also creates a TLS key pair in the subdirectory "tls". Clients verify the node by
its public key.

On SIGTERM, SIGINT or SIGHUP, the node finishes the requests in progress and closes the database.
A second SIGTERM or SIGINT ends the process immediately, without losing any write that was
acknowledged as durable. If the data directory or a port is in use at startup, the node waits up
to one second for it, so a killed node can be restarted right away.

Each flag can also be set in the environment (--log-level is KVD_LOG_LEVEL) or in the TOML file
named by --config.`

const serveExample = `  kvd serve --data /var/lib/kvd/data           # a standalone node
  kvd serve --redis 127.0.0.1:6379             # also accept Redis clients
  kvd serve --redis 127.0.0.1:6379 --as-cache 24h    # evict keys when the disk fills up
  kvd serve --secure --listen 0.0.0.0:7400     # serve other machines, with TLS and users
  kvd serve --id n1 --tls tls --data n1        # bootstrap a new cluster
  kvd serve --join 127.0.0.1:7400 --tls tls --data n2    # add a node on the same machine
  kvd serve --join n3.invite                   # join with a file from "kvd node invite"`

// Command returns the command "kvd serve".
func Command(env *cli.Env) *cobra.Command {
	cmd, _ := newCommand(env)
	return cmd
}

// newCommand returns the command "kvd serve" and the settings that its flags set.
func newCommand(env *cli.Env) (*cobra.Command, *serveSettings) {
	s := serveSettings{memtable: 64 << 20, cache: 64 << 20, client: &env.Client}
	cmd := &cobra.Command{
		Use:        "serve",
		SuggestFor: []string{"start", "run"},
		Short:      "Run a standalone node or a member of a cluster",
		Long:       serveHelp,
		Example:    serveExample,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return nil
			}
			err := fmt.Errorf("unknown command %q", args[0])
			if meant := cli.SuggestCommand(cmd.Root(), args[0]); meant != "" {
				err = fmt.Errorf("%w; did you mean %q?", err, meant)
			}
			return &cli.UsageError{Err: err}
		},
	}

	f := cmd.Flags()
	f.StringVar(&s.Dir, "data", "./kvd-data", "data directory")
	f.StringVar(&s.Listen, "listen", cli.DefaultListen,
		"UDP address for the native QUIC protocol, used by clients and other nodes")
	f.StringVar(&s.admin, "admin", cli.DefaultAdmin,
		`HTTP address for the web page, metrics, health checks and profiles, or "off"`)

	s.http.addFlags(f)
	s.redis.addFlags(f, "redis", "Redis", "FLUSHALL and FLUSHDB")
	s.memcached.addFlags(f, "memcached", "memcached", "flush_all")
	f.BoolVar(&s.memcached.isPlaintext, "memcached-plaintext", false,
		"serve memcached without TLS, for clients that lack it; use only on a trusted network")
	f.BoolVar(&s.hasUnorderedPipelines, "unordered-pipelines", false, "run pipelined Redis and "+
		"memcached commands on different hash tags concurrently, which is faster; other clients "+
		"can then see a later write without an earlier one")
	f.Var(&s.asCache, "as-cache", "make the bucket of --redis and --memcached a cache with this "+
		"default TTL (or never) and an optional size, such as 24h or 24h,10GB; the bucket must be "+
		"empty, or a cache already")
	cli.MarkSettings(f, "memcached-plaintext", "unordered-pipelines", "as-cache")

	s.backups.AddFlags(f)
	s.backupAllow.AddFlag(f)
	s.tier.addFlags(f)

	f.Var(&s.memory, "memory", "memory of the node, at least 128MiB; requests beyond it are "+
		"delayed or refused (default: the limit of the container, or else the machine's memory)")
	f.Var(&s.memtable, "memtable", "size of one memtable, 64KiB to 4GiB; a node keeps up to five "+
		"in memory (default: 64MiB, or less if --memory is below 1.5GiB)")
	f.Var(&s.cache, "cache", "size of the SSTable block cache, at least 64KiB; 0 disables it "+
		"(default: depends on --memory, at most a quarter of it)")
	// These defaults depend on the memory, so the help must not show fixed ones; see applyDefaults.
	f.Lookup("memtable").DefValue = ""
	f.Lookup("cache").DefValue = ""
	f.StringVar(&s.compression, "compression", "snappy", "compression of new SSTables: snappy, "+
		"none, zstd, or zstd-bottom for zstd in only the bottom level and the tier")
	f.BoolVar(&s.Engine.SeparateValues, "separate-values", false, "store new large values in "+
		"value files, which saves disk writes but takes more space; cannot be combined with --tier")

	f.DurationVar(&s.drain, "drain-timeout", 10*time.Second,
		"how long to wait for requests in progress when the node shuts down")
	f.DurationVar(&s.scrub, "scrub-period", 7*24*time.Hour,
		"the background scrub verifies all data on disk once per this period; 0 disables it")
	f.StringVar(&s.logLevel, "log-level", "info", "minimum log level: debug, info, warn or error")
	f.BoolVar(&s.InsecureAnyClient, "insecure-any-client", false,
		"allow unauthenticated clients when --listen is not a loopback address")
	f.BoolVar(&s.anyAdmin, "insecure-any-admin", false,
		"serve the web page and profiles to other machines while authentication is disabled")
	f.BoolVar(&s.withStdin, "with-stdin", false, "shut down when stdin is closed")
	_ = f.MarkHidden("with-stdin") // fails only for a flag that does not exist
	env.AddInvalidSettingsFlag(cmd)

	addClusterFlags(cmd, &s)
	env.AddKnownNodesFlag(cmd, "file in which a node on a loopback address records its public key "+
		"for local clients")
	cli.GroupFlags(f, cli.ServerFlagGroups...)
	cli.MarkSettings(f, "data", "listen", "admin", "memory", "memtable", "cache", "compression",
		"separate-values", "drain-timeout", "scrub-period", "log-level", "insecure-any-client",
		"insecure-any-admin")

	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := platform.CheckServer(); err != nil {
			return err
		}
		s.applyDefaults(func(name string) bool { return env.Origins[name] == cli.OriginDefault })
		err := s.run(cmd, env)
		if err != nil && s.hasInvalidValue() {
			return &cli.InvalidSettingError{Err: err}
		}
		return err
	}
	return cmd, &s
}

// run validates the settings, and runs the node by calling serve (daemon.go).
func (s *serveSettings) run(cmd *cobra.Command, env *cli.Env) error {
	log, err := newLogger(env, s.logLevel)
	if err != nil {
		return err
	}

	// This comes first, because a misspelled variable may be the reason why a check fails.
	for _, warning := range cli.UnknownVariables(cmd.Root(), cli.Variables()) {
		log.Warn(warning)
	}

	needsTLS, err := s.checkAll()
	if err == nil && needsTLS {
		// The seed, the node at the --join address, runs on this machine. If it is standalone,
		// converting it to a cluster provides the certificates; see joinlocal.go.
		err = convertLocalSeed(cmd.Context(), env, s)
	}
	if err != nil {
		return err
	}
	return serve(cmd.Context(), env, *s, log)
}

// hasInvalidValue reports whether a setting is invalid regardless of the files on the machine. A
// restart cannot fix such a failure; see cli.InvalidSettingError.
func (s *serveSettings) hasInvalidValue() bool {
	_, levelErr := parseLevel(s.logLevel)
	if levelErr != nil || s.checkValues() != nil {
		return true
	}
	if s.memory != 0 && s.memory < server.MinMemory {
		return true
	}
	return s.Listen != "" && cli.CheckAddress("listen", s.Listen) != nil
}

// checkAll validates the settings and changes nothing. needsTLS reports that the node has no
// certificates and joins a node on this machine, which can provide them.
//
// It combines s.Check, which is server.Config.Check and covers the node itself, with s.check, which
// covers the settings that only the daemon has.
func (s *serveSettings) checkAll() (needsTLS bool, err error) {
	nodeErr := s.Check()
	if nodeErr != nil && !errors.Is(nodeErr, server.ErrNoTLS) {
		return false, nodeErr
	}
	if err := s.check(); err != nil {
		return false, err
	}
	// Here nodeErr can only be ErrNoTLS. A local seed can provide the missing certificates; see
	// joinlocal.go.
	if nodeErr != nil && !s.joinsLocally() {
		return false, nodeErr
	}
	return nodeErr != nil, nil
}

// applyDefaults completes the settings after the flags have been parsed. It copies the sizes that
// were given to s.Config, and leaves the others to the server. It determines whether the node is a
// member, and clears the default addresses that depend on its cluster or on its own port.
func (s *serveSettings) applyDefaults(isDefault func(name string) bool) {
	s.Memory = int64(s.memory)
	if !isDefault("memtable") {
		s.Engine.MemtableBytes = int64(s.memtable)
	}
	if !isDefault("cache") {
		s.Engine.CacheBytes = cacheOption(s.cache)
	}

	s.isMember = s.IsMember()
	s.http.isSet = !isDefault("http")
	if s.isMember && isDefault("listen") {
		s.Listen = ""
	}
	adminFollowsNode := (s.isMember || s.Secure) && s.Cluster == ""
	if adminFollowsNode && isDefault("admin") {
		s.admin = "" // the port after that of the node
	}
	if !s.isMember && s.Listen == "" && s.InsecureAnyClient {
		s.Listen = ":0" // released versions accept an empty --listen as any address and port
	}
}

// check validates the settings that server.Config.Check does not. It runs before anything is
// changed on this or another node.
func (s *serveSettings) check() error {
	if !s.isMember { // Config would replace an empty --listen with the default
		if err := cli.CheckAddress("listen", s.Listen); err != nil {
			return err
		}
	}
	if err := s.checkValues(); err != nil {
		return err
	}
	if err := s.backups.Check(); err != nil {
		return err
	}
	if err := s.backupAllow.Check(s.backups, s.Dir); err != nil {
		return err
	}
	return s.checkExposure()
}

// checkValues is the part of check that depends on no file.
func (s *serveSettings) checkValues() error {
	if s.admin != "" && s.admin != "off" {
		if err := cli.CheckAddress("admin", s.admin); err != nil {
			return err
		}
	}

	const memtableMin, memtableMax, cacheMin = 64 << 10, 4 << 30, 64 << 10
	if s.memtable < memtableMin || s.memtable > memtableMax {
		return cli.Usagef("memtable %v: must be 64KiB to 4GiB", &s.memtable)
	}
	if s.cache != 0 && s.cache < cacheMin {
		return cli.Usagef("cache %v: must be at least 64KiB, or 0 to disable the cache", &s.cache)
	}
	if err := s.Engine.Compression.UnmarshalText([]byte(s.compression)); err != nil {
		return cli.Usagef("%v", err)
	}
	if s.Engine.SeparateValues && s.tier.URL != "off" {
		return cli.Usagef("--separate-values cannot be combined with --tier, because value files " +
			"cannot be moved to an object store")
	}

	if s.asCache.isSet && len(s.frontEndBuckets()) == 0 {
		return cli.Usagef(`--as-cache needs --redis or --memcached; for other clients, use ` +
			`"kvd bucket cache"`)
	}
	if s.drain < 0 {
		return cli.Usagef("drain-timeout %v: must not be negative", s.drain)
	}
	if s.scrub < 0 {
		return cli.Usagef("scrub-period %v: must not be negative", s.scrub)
	}
	return nil
}

// checkExposure rejects front-end addresses that other machines could use without
// authentication.
func (s *serveSettings) checkExposure() error {
	if err := s.checkSecure(); err != nil {
		return err
	}
	// A member or a secure node has a CA, so its front ends can require client certificates.
	if err := s.http.check(s.isMember || s.Secure); err != nil {
		return err
	}
	if err := s.redis.check(s.isMember || s.Secure); err != nil {
		return err
	}
	return s.memcached.check(s.isMember || s.Secure)
}

// logStopped logs a clean shutdown. A log without this line belongs to a node that failed or was
// killed.
func logStopped(err error, log *slog.Logger) error {
	if err == nil {
		log.Info("stopped")
	}
	return err
}

// recordKey records the node's key in the user's known-nodes file, so that local clients accept a
// node that was recreated at a known address. On other machines, an operator has to trust the key.
func (s *serveSettings) recordKey(addr string, pin netquic.Pin, log *slog.Logger) {
	if !netquic.IsLoopback(s.Listen) {
		return
	}
	file, err := s.client.KnownServers()
	if err == nil {
		err = netquic.Remember(file, addr, pin)
	}
	if err != nil {
		log.Warn("cannot record this node's public key in the known-nodes file", "error", err)
	}
}

// cacheOption converts --cache to lsm.Options.CacheBytes, where -1 disables the cache.
func cacheOption(size cli.ByteSize) int64 {
	if size == 0 {
		return -1
	}
	return int64(size)
}

// scrubOption converts --scrub-period to lsm.Options.ScrubPeriod, where -1 disables the scrub.
func scrubOption(period time.Duration) time.Duration {
	if period == 0 {
		return -1
	}
	return period
}

func parseLevel(level string) (l slog.Level, err error) {
	if l.UnmarshalText([]byte(level)) != nil {
		return l, cli.Usagef("log-level %q: must be debug, info, warn or error", level)
	}
	return l, nil
}

// newLogger logs as text to a terminal and as JSON elsewhere, one object per line.
func newLogger(env *cli.Env, level string) (*slog.Logger, error) {
	l, err := parseLevel(level)
	if err != nil {
		return nil, err
	}
	o := &slog.HandlerOptions{Level: l}
	if cli.IsTerminal(env.Stderr) {
		return slog.New(slog.NewTextHandler(env.Stderr, o)), nil
	}
	return slog.New(slog.NewJSONHandler(env.Stderr, o)), nil
}

// printReady prints that the node is ready, with some commands to try.
func (n *servedNode) printReady() error {
	env := n.daemon.env
	s := n.daemon.s
	admin := n.daemon.admin.addr()
	listen := n.addr
	if env.Output == cli.OutputJSON {
		return env.PrintJSON(cli.ReadyLine{Ready: true, Listen: listen, Admin: admin,
			HTTP: n.httpURL(), Redis: addrOf(n.redis),
			Memcached: addrOf(n.memcached), Data: s.Dir, OpenedSeconds: n.openedIn.Seconds()})
	}
	if s.Secure {
		return n.printSecureReady()
	}

	addr := ""
	if listen != cli.DefaultListen || cli.HasDefaultNode() {
		addr = " --addr " + display.ShellQuote(listen)
	}
	if s.isMember {
		addr += " --tls " + display.ShellQuote(s.TLSDir)
		if s.requiresClientCert() {
			addr += " --cert NAME"
		}
	}
	if isService() {
		addr = "" // publish (systemd.go) tells local commands how to reach the service
	}

	byHTTP := ""
	if url := n.httpURL(); strings.HasPrefix(url, "http:") {
		byHTTP = "  curl " + url + "/\n"
	}
	if admin != "off" {
		byHTTP += "\nWeb page: " + pageURL(admin) + "\n"
	}

	_, err := fmt.Fprintf(env.Stdout, `kvd is serving %s at %s (HTTP: %s).
Try these commands in another terminal:

  kvd put greeting 'hello, world'%s
  kvd get greeting%s
  kvd status%s
%s
`, s.Dir, listen, n.httpURL(), addr, addr, addr, byHTTP)
	if err == nil && n.notice != "" {
		_, err = fmt.Fprintln(env.Stdout, n.notice)
	}
	return err
}

// pageURL returns the URL of the web page for a browser on this machine. admin is the address of a
// bound listener.
func pageURL(admin string) string {
	return "http://" + localAddress(admin)
}
