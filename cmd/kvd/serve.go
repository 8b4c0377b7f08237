package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication"
)

// serveSettings are the settings of a node.
type serveSettings struct {
	data, listen, admin string
	memtable, cache     byteSize
	drain, scrub        time.Duration
	logLevel            string
	anyClient, anyAdmin bool
	withStdin           bool
	http                httpSettings
	redis, memcached    tcpSettings
	backups             backupSettings
	tier                tierSettings
	restoring           restoring

	// Of a node of a cluster. It finds out by itself what is empty.
	id, join, replace, zone     string
	advertise, advertiseClients string
	cluster, tls, buckets       string
	replicas, weight            int

	client    *clientSettings // say where clients on this machine know nodes from
	isImplied bool            // tls: nobody has said that the node is one of a cluster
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
  kvd serve --id n1 --tls tls --data n1        # bootstrap a new cluster
  kvd serve --join 127.0.0.1:7400 --tls tls --data n2    # add a node on the same machine
  kvd serve --join n3.invite                   # join with a file from "kvd node invite"`

func (p *program) serveCommand() *cobra.Command {
	s := serveSettings{memtable: 64 << 20, cache: 64 << 20, client: &p.client}
	cmd := &cobra.Command{
		Use:     "serve",
		Short:   "Run a standalone node or a member of a cluster",
		Long:    serveHelp,
		Example: serveExample,
		Args: func(cmd *cobra.Command, args []string) error {
			if len(args) == 0 {
				return nil
			}
			err := fmt.Errorf("unknown command %q", args[0])
			if like := cmd.Root().SuggestionsFor(args[0]); len(like) > 0 {
				err = fmt.Errorf("%w; did you mean %q?", err, closest(args[0], like))
			}
			return &usageError{err: err}
		},
	}
	f := cmd.Flags()
	f.StringVar(&s.data, "data", "./kvd-data", "data directory")
	f.StringVar(&s.listen, "listen", defaultListen,
		"UDP address for the native QUIC protocol, used by clients and other nodes")
	f.StringVar(&s.admin, "admin", defaultAdmin,
		`HTTP address for the web page, metrics, health checks and profiles, or "off"`)
	s.http.addFlags(f)
	s.redis.addFlags(f, "redis", "Redis", "FLUSHALL and FLUSHDB")
	s.memcached.addFlags(f, "memcached", "memcached", "flush_all")
	s.backups.addFlags(f)
	s.tier.addFlags(f)
	f.Var(&s.memtable, "memtable",
		"size of one memtable, 64KiB to 4GiB; a node keeps up to five in memory")
	f.Var(&s.cache, "cache", "size of the SSTable block cache, at least 64KiB; 0 disables it")
	f.DurationVar(&s.drain, "drain-timeout", 10*time.Second,
		"how long to wait for requests in progress when the node shuts down")
	f.DurationVar(&s.scrub, "scrub-period", 7*24*time.Hour,
		"the background scrub verifies all data on disk once per this period; 0 disables it")
	f.StringVar(&s.logLevel, "log-level", "info", "minimum log level: debug, info, warn or error")
	f.BoolVar(&s.anyClient, "insecure-any-client", false,
		"allow unauthenticated clients when --listen is not a loopback address")
	f.BoolVar(&s.anyAdmin, "insecure-any-admin", false,
		"allow a non-loopback --admin address, which exposes metrics and profiles without "+
			"authentication")
	f.BoolVar(&s.withStdin, "with-stdin", false, "shut down when stdin is closed")
	_ = f.MarkHidden("with-stdin") // fails only for a flag that does not exist
	addClusterFlags(cmd, &s)
	p.addKnownNodesFlag(cmd, "file in which a node on a loopback address records its public key "+
		"for local clients")
	groupFlags(f, serverFlagGroups...)
	setting(f, "data", "listen", "admin", "memtable", "cache", "drain-timeout", "scrub-period",
		"log-level", "insecure-any-client", "insecure-any-admin")
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		s.settleCluster(func(name string) bool { return p.origins[name] == originDefault })
		s.http.chosen = p.origins["http"] != originDefault
		if err := s.check(); err != nil {
			return err
		}
		if err := p.foundToJoin(cmd.Context(), &s); err != nil {
			return err
		}
		if err := s.checkOrigin(); err != nil {
			return err
		}
		return p.serve(cmd.Context(), s)
	}
	return cmd
}

// check refuses settings that cannot work before anything is touched, here or at another node.
func (s *serveSettings) check() error {
	if err := s.checkCluster(); err != nil {
		return err
	}
	for flag, addr := range map[string]string{"listen": s.listen, "admin": s.admin} {
		if addr == "" || flag == "admin" && addr == "off" {
			continue
		}
		if err := checkAddress(flag, addr); err != nil {
			return err
		}
	}
	const memtableMin, memtableMax, cacheMin = 64 << 10, 4 << 30, 64 << 10
	if s.memtable < memtableMin || s.memtable > memtableMax {
		return usagef("memtable %v: must be 64KiB to 4GiB", &s.memtable)
	}
	if s.cache != 0 && s.cache < cacheMin {
		return usagef("cache %v: must be at least 64KiB, or 0 to disable the cache", &s.cache)
	}
	if s.drain < 0 {
		return usagef("drain-timeout %v: must not be negative", s.drain)
	}
	if s.scrub < 0 {
		return usagef("scrub-period %v: must not be negative", s.scrub)
	}
	if err := s.backups.check(); err != nil {
		return err
	}
	return s.checkReach()
}

// checkReach refuses ports that would be open to other machines, unless one insists.
func (s *serveSettings) checkReach() error {
	if !s.inCluster() && !s.anyClient && !netquic.IsLoopback(s.listen) {
		return usagef("%s can be reached from other machines, and a standalone node does not "+
			"authenticate clients; listen on 127.0.0.1, or add --insecure-any-client", s.listen)
	}
	if s.admin != "" && s.admin != "off" && !s.anyAdmin && !netquic.IsLoopback(s.admin) {
		return usagef("%s can be reached from other machines, and the admin listener does not "+
			"authenticate clients; set --admin to 127.0.0.1:PORT, or add --insecure-any-admin",
			s.admin)
	}
	if err := s.http.check(s.inCluster()); err != nil {
		return err
	}
	if err := s.redis.check(s.inCluster()); err != nil {
		return err
	}
	return s.memcached.check(s.inCluster())
}

// serve wires the node: engine, identity, transport, node, admin. It closes them in reverse.
func (p *program) serve(ctx context.Context, s serveSettings) (err error) {
	log, err := p.newLogger(s.logLevel)
	if err != nil {
		return err
	}
	if err := checkDataDir(s.data); err != nil {
		return err
	}
	h, before := newHealth(), newSuccession()
	shown := newNodePage(log)
	a := newAdmin(h, shown, log)
	defer func() { err = lastWord(errors.Join(err, a.close()), log) }()
	if s.admin != "" { // now, so that a node that takes long to open is seen to live
		if err := a.take(ctx, before, s.admin); err != nil {
			return err
		}
	}
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if s.withStdin {
		go func() {
			_, _ = io.Copy(io.Discard, p.stdin) // ends when the process that started this one does
			stop()
		}()
	}

	start := time.Now()
	db, err := s.openData(ctx, before, log)
	if err != nil {
		return fmt.Errorf("open %s: %w", s.data, err)
	}
	// Closed last of all: nothing reads or writes any more by then.
	defer func() {
		log.Info("closing the database")
		err = errors.Join(err, db.Close(), s.tier.close(), s.restoring.close())
	}()
	opened := time.Since(start)

	n, err := s.takePort(ctx, before, db, log)
	if err != nil {
		return err
	}
	if s.admin == "" {
		if err := a.take(ctx, before, portAfter(n.server.Addr())); err != nil {
			return err
		}
	}
	if err := s.openDoors(ctx, before, n, log); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, n.closeDoors()) }()
	s.introduce(n.server.Addr(), n.pin, log)
	c := newCollector(db, n)
	a.show(c)
	shown.show(ctx, c)
	h.opened(db, n.node)
	err = s.live(ctx, n, h, log, func() {
		log.Info("serving", "version", version(), "data", s.data, "listen",
			n.server.Addr().String(), "admin", a.addr(), "http", n.httpURL(), "redis",
			addrOf(n.redis), "memcached", addrOf(n.memcached), "pin", n.pin.String(),
			"opened_in", opened.String())
		if err := p.greet(s, n, a.addr(), opened); err != nil {
			log.Warn("cannot write to stdout", "error", err)
		}
	})
	if err == errGrown {
		err = s.serveOn(ctx, db, n, c, h, log)
	}
	return err
}

// openData opens the database of the node, which another process may have had until now.
func (s *serveSettings) openData(ctx context.Context, before *succession,
	log *slog.Logger) (*lsm.DB, error) {
	if err := s.tier.open(); err != nil {
		return nil, err
	}
	var err error
	if s.restoring, err = openRestoring(s.data, log); err != nil {
		return nil, errors.Join(err, s.tier.close())
	}
	db, err := take(ctx, before, func() (*lsm.DB, error) {
		return lsm.Open(s.data, lsm.Options{Logger: log, MemtableBytes: int64(s.memtable),
			CacheBytes: cacheOption(s.cache), ScrubPeriod: scrubOption(s.scrub),
			Tier: s.tier.options(s.inCluster()), Restore: s.restoring.source})
	})
	if errors.Is(err, lsm.ErrNoTier) {
		err = fmt.Errorf("%w; set --tier to the URL of the object store", err)
	}
	if err == nil {
		if err = replication.CheckRecords(db); err != nil {
			err = errors.Join(err, db.Close())
		}
	}
	if err != nil {
		return nil, errors.Join(err, s.tier.close(), s.restoring.close())
	}
	if s.isImplied && isAlone(db) {
		s.tls, s.listen = "", cmp.Or(s.listen, defaultListen)
		if err := s.checkReach(); err != nil { // it was that of a node of a cluster
			return nil, errors.Join(err, db.Close())
		}
	}
	if s.inCluster() {
		return db, nil
	}
	if err := errors.Join(replication.FoundAlone(db), replication.ClaimAlone(db)); err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return db, nil
}

// isAlone reports whether a database has anything of a node by itself. There can be certificates of
// a cluster beside it: that of a node which becomes the first of one, or which was put back to a
// backup from before it did.
func isAlone(db *lsm.DB) bool {
	if replication.CheckUnowned(db) != nil {
		return false
	}
	pairs := replication.PairsOf(db)
	last, err := pairs.Last()
	return err != nil || last != nil || pairs.GrowsInto() != ""
}

// live serves until ctx ends, or until the node is no member of its cluster any more. It calls tell
// when it does.
func (s *serveSettings) live(ctx context.Context, n *servedNode, h *health, log *slog.Logger,
	tell func()) error {
	served := make(chan error, 1)
	life, giveUp := context.WithCancel(context.WithoutCancel(ctx))
	defer giveUp()
	go func() { served <- n.serve(life) }()
	n.startDoors()
	h.ready()
	tell()
	notifyReady(log)
	select {
	case err := <-served:
		return err // nobody asked it to stop
	case why := <-n.gone():
		if why == nil {
			log.Info("this node is decommissioned and is no longer a member of the cluster")
			defer s.tier.leave(h.db, log)
		} else if errors.Is(why, replication.ErrGivenUp) {
			why = s.dismissal()
			s.tier.leaveBehind(h.db, log)
		}
		return errors.Join(why, drain(*s, h, n, served, giveUp, log))
	case <-n.grown:
		return cmp.Or(drain(*s, h, n, served, giveUp, log), errGrown)
	case why := <-n.dismissed:
		return errors.Join(why, drain(*s, h, n, served, giveUp, log))
	case <-ctx.Done():
	}
	return drain(*s, h, n, served, giveUp, log)
}

// lastWord logs that all was closed: what has stopped without it was cut short.
func lastWord(err error, log *slog.Logger) error {
	if err == nil {
		log.Info("stopped")
	}
	return err
}

// introduce tells the clients of this user on this machine the node's key, so that a node set up
// anew at an address they know is not taken for somebody else. Other machines are told by people.
func (s *serveSettings) introduce(at net.Addr, pin netquic.Pin, log *slog.Logger) {
	if !netquic.IsLoopback(s.listen) {
		return
	}
	file, err := s.client.knownServers()
	if err == nil {
		err = netquic.Remember(file, at.String(), pin)
	}
	if err != nil {
		log.Warn("cannot record this node's public key in the known-nodes file", "error", err)
	}
}

// drain ends the service: first the load balancer is told, then new requests are refused, those
// under way finish. What has not by the end of the time is given up: a write of a cluster would go
// on until its client's deadline.
func drain(s serveSettings, h *health, n *servedNode, served <-chan error, giveUp func(),
	log *slog.Logger) error {
	log.Info("shutting down; new requests are rejected", "timeout", s.drain.String())
	h.drain()
	ctx, cancel := context.WithTimeout(context.Background(), s.drain)
	defer cancel()
	n.drainDoors(ctx, log) // they ask the node
	n.node.Drain()
	defer context.AfterFunc(ctx, giveUp)()
	if err := n.server.Shutdown(ctx); err != nil {
		log.Warn("some requests were aborted at shutdown", "error", err)
	}
	return <-served
}

// cacheOption turns "no cache" into the engine's word for it.
func cacheOption(size byteSize) int64 {
	if size == 0 {
		return -1
	}
	return int64(size)
}

// scrubOption turns "never" into the engine's word for it.
func scrubOption(period time.Duration) time.Duration {
	if period == 0 {
		return -1
	}
	return period
}

// newLogger logs as text to a terminal and as JSON elsewhere, one object per line.
func (p *program) newLogger(level string) (*slog.Logger, error) {
	var l slog.Level
	if err := l.UnmarshalText([]byte(level)); err != nil {
		return nil, usagef("log-level %q: must be debug, info, warn or error", level)
	}
	o := &slog.HandlerOptions{Level: l}
	if isTerminal(p.stderr) {
		return slog.New(slog.NewTextHandler(p.stderr, o)), nil
	}
	return slog.New(slog.NewJSONHandler(p.stderr, o)), nil
}

// readyLine is what a node says on stdout with -o json once it serves.
type readyLine struct {
	Ready         bool    `json:"ready"`
	Listen        string  `json:"listen"`
	Admin         string  `json:"admin"`
	HTTP          string  `json:"http"`
	Redis         string  `json:"redis"`
	Memcached     string  `json:"memcached"`
	Data          string  `json:"data"`
	OpenedSeconds float64 `json:"opened_seconds"`
}

// greet tells whoever started the node what to try next.
func (p *program) greet(s serveSettings, n *servedNode, admin string, opened time.Duration) error {
	listen := n.server.Addr().String()
	if p.output == outputJSON {
		return p.printJSON(readyLine{true, listen, admin, n.httpURL(), addrOf(n.redis),
			addrOf(n.memcached), s.data, opened.Seconds()})
	}
	addr := ""
	if listen != defaultListen {
		addr = " --addr " + listen
	}
	if s.inCluster() {
		addr += " --tls " + s.tls
		if s.wantsCertificates() {
			addr += " --cert NAME"
		}
	}
	byHTTP := ""
	if url := n.httpURL(); strings.HasPrefix(url, "http:") {
		byHTTP = "  curl " + url + "/\n"
	}
	if admin != "off" {
		byHTTP += "\nWeb page: " + pageURL(admin) + "\n"
	}
	_, err := fmt.Fprintf(p.stdout, `kvd is serving %s at %s (HTTP: %s).
Try these commands in another terminal:

  kvd put greeting 'hello, world'%s
  kvd get greeting%s
  kvd status%s
%s
`, s.data, listen, n.httpURL(), addr, addr, addr, byHTTP)
	if err == nil && n.hello != "" {
		_, err = fmt.Fprintln(p.stdout, n.hello)
	}
	return err
}

// pageURL is where a browser on this machine finds the page of the node.
func pageURL(admin string) string {
	if _, port, err := net.SplitHostPort(admin); err == nil && isAnyHost(admin) {
		admin = net.JoinHostPort("127.0.0.1", port)
	}
	return "http://" + admin
}
