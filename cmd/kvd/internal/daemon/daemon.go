package daemon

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

	"kvd/cmd/internal/release"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/server"
)

// nodeDaemon is the part of "kvd serve" that surrounds a server.Server: the admin port, the front
// ends (HTTP, Redis and memcached) and backups. What belongs to the open node is in a servedNode,
// which d.monitor.node points to. When a standalone node is converted to a cluster, the servedNode
// is replaced, and the daemon remains.
type nodeDaemon struct {
	env *cli.Env
	s   *serveSettings
	log *slog.Logger

	resources *resources
	admin     *admin
	monitor   monitor
}

// serve runs a node until ctx is canceled or the node stops. The node itself is a server.Server,
// which calls back into the daemon at each stage of its lifecycle; see nodeDaemon.hooks.
func serve(ctx context.Context, env *cli.Env, s serveSettings, log *slog.Logger) (err error) {
	s.Memory = ownedMemory(s.Config)
	d := &nodeDaemon{env: env, s: &s, log: log}
	d.resources, err = newResources(s.Config, log)
	if err != nil {
		return err
	}

	d.admin = newAdmin(&d.monitor, log)
	d.admin.connections = d.resources.connections
	d.admin.isOpenToNetwork = s.anyAdmin
	d.admin.isUsersOnly = s.Secure

	// A node that runs as a system service publishes its address and pin in a runtime directory,
	// for the commands on this machine. withdraw removes them; see systemd.go.
	defer func() { err = logStopped(errors.Join(err, d.admin.close(), withdraw()), log) }()
	if s.admin != "" { // first, so that liveness probes succeed during a long recovery
		if err := d.admin.listen(ctx, s.admin); err != nil {
			return err
		}
	}

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	if s.withStdin {
		go func() {
			_, _ = io.Copy(io.Discard, env.Stdin) // returns when the parent process exits
			stop()
		}()
	}

	if err := s.tier.Open(); err != nil {
		return fmt.Errorf("open %s: %w", s.Dir, err)
	}
	defer func() { err = errors.Join(err, s.tier.Close()) }()

	// If an on-demand restore is unfinished, the engine needs its backup; see restore.go.
	restore, err := openRestoring(s.Dir, log)
	if err != nil {
		return fmt.Errorf("open %s: %w", s.Dir, err)
	}
	defer func() { err = errors.Join(err, restore.close()) }()

	c := s.Config
	c.Logger = log
	c.Version = release.Version()
	c.Hooks = d.hooks(ctx)
	c.TLSHosts = s.certificateHosts()
	c.DrainTimeout = cmp.Or(s.drain, -1) // in Config, 0 would select the default
	c.Engine.ScrubPeriod = scrubOption(s.scrub)
	c.Engine.Tier = s.tier.options()
	c.Engine.Restore = restore.source

	node, err := server.Open(ctx, c)
	if errors.Is(err, lsm.ErrNoTier) {
		err = fmt.Errorf("%w; set --tier to the URL of the object store", err)
	}
	if err != nil {
		return err
	}
	return errors.Join(node.Run(ctx), node.Close())
}

// hooks connects the daemon to the lifecycle of the node. The history of the web page is sampled
// until ctx is canceled.
func (d *nodeDaemon) hooks(ctx context.Context) server.Hooks {
	node := d.monitor.node.Load
	return server.Hooks{
		BeforeJoin: d.checkPorts,
		Opened:     func(_ context.Context, c server.Components) error { return d.attach(ctx, c) },
		Serving:    func() { node().start() },
		Background: func(ctx context.Context) { node().runBackground(ctx) },
		KeyChanged: func(pin netquic.Pin) { d.s.recordKey(node().addr, pin, d.log) },
		Draining: func(ctx context.Context) {
			node().setPhase(status.Stopping) // first, so that load balancers stop sending requests
			node().drainFrontEnds(ctx, d.log)
		},
		Closing: func() error { return node().closeFrontEnds() },
		Backups: d,

		ReclaimPages:     d.reclaimPages,
		AllowDestination: d.s.backupAllow.Allow,
		Exposure:         func() any { return d.monitor.exposure() },
		Resources:        func() any { return d.resources.report(node()) },
	}
}

// listenDefaultAdmin binds the admin port that follows the node's port in addr, unless --admin is
// set or the port is bound already.
func (d *nodeDaemon) listenDefaultAdmin(ctx context.Context, addr string) error {
	if d.s.admin != "" || d.admin.listener != nil {
		return nil
	}
	return d.admin.listen(ctx, portAfter(addr))
}

// checkPorts makes a port conflict fail the start before the node joins its cluster, which would
// otherwise keep a member that is down. The front ends cannot be created before the node, so their
// ports are only probed. All ports are held at once, to detect conflicts among them too.
func (d *nodeDaemon) checkPorts(ctx context.Context, addr string) error {
	if err := d.listenDefaultAdmin(ctx, addr); err != nil {
		return err
	}

	addrs := map[string]string{"Redis": d.s.redis.addr, "memcached": d.s.memcached.addr}
	if d.s.http.isSet { // otherwise openHTTP falls back to a free port
		addrs["HTTP"] = d.s.http.addr
	}

	for protocol, at := range addrs {
		if at == "off" {
			continue
		}
		var probe net.Listener
		err := server.RetryInUse(ctx, func() (err error) {
			probe, err = net.Listen("tcp", at)
			return err
		})
		if err != nil {
			return fmt.Errorf("start the %s front end: %w", protocol, err)
		}
		defer probe.Close()
	}

	return nil
}

// attach binds the ports that depend on the node's address, and points the admin port at the node.
// It runs when the node has been opened, and again after a conversion to a cluster or the renewal
// of a reverted disk.
func (d *nodeDaemon) attach(ctx context.Context, c server.Components) error {
	s := d.s
	previous := d.monitor.node.Load()
	n := &servedNode{daemon: d, addr: c.Addr, node: c.Node, pin: c.Pin, cluster: c.Cluster,
		identity: c.Identity, peerMetrics: c.PeerMetrics, openedIn: c.OpenedIn,
		guard: c.Guard, requests: c.Requests, memtableLimit: d.resources.memory.Memtable,
		isConverted: previous != nil && previous.cluster == nil}
	n.setPhase(status.Starting)
	d.resources.connections.BorrowAbove(connectionShare(d.resources.memory), c.Requests)
	n.backups = nodebackup.NewManager(c, &s.backupAllow, d.log)

	wasMember := s.isMember
	s.Config = c.Config
	s.isMember = c.Cluster != nil
	// The settings were checked for a member, whose CA lets the front ends require client
	// certificates. If the data has turned out to be standalone, they must be checked again.
	if wasMember && !s.isMember {
		if err := s.checkExposure(); err != nil {
			return fmt.Errorf("open %s: %w", s.Dir, err)
		}
	}

	n.notice = s.startupNotice(c, d.log)
	if err := d.listenDefaultAdmin(ctx, n.addr); err != nil {
		return err
	}
	if err := n.openCaches(ctx); err != nil {
		return err
	}
	if err := s.openFrontEnds(ctx, n, d.log); err != nil {
		return err
	}

	n.exposure = d.describeExposure(n)
	d.monitor.node.Store(n)
	d.monitor.logNotices(d.log)
	// The two goroutines follow d.monitor.node, so they keep running through a conversion.
	if previous == nil {
		s.recordKey(n.addr, n.pin, d.log)
		go d.monitor.sample(ctx, d.log)
		go d.resources.watch(ctx, &d.monitor, d.log)
	}
	return nil
}

// startupNotice returns the advice that a starting node prints, and logs the warnings in it.
func (s *serveSettings) startupNotice(c server.Components, log *slog.Logger) (notice string) {
	if c.Joined != nil {
		notice = status.StandbyNotice(c.Joined)
	}

	var buckets string
	if c.Cluster != nil {
		buckets = c.Cluster.Buckets()
	} else if rules, err := c.Node.Buckets(); err == nil && len(rules.Buckets()) > 0 {
		buckets = rules.String()
	} else {
		return "" // the legacy layout has no rules, and unreadable rules cannot be changed
	}

	for _, w := range s.unsuitableBuckets(buckets) {
		log.Warn(w.text, "to_change_it", w.command)
		notice = strings.TrimSpace(fmt.Sprintf("%s\n%s: %s", notice, w.text, w.command))
	}
	return notice
}

// Save implements node.Backups for the current node.
func (d *nodeDaemon) Save(ctx context.Context, url string, moment time.Time, takeOver bool) (
	any, error) {
	return d.monitor.node.Load().backups.Save(ctx, url, moment, takeOver)
}

// Status implements node.Backups for the current node.
func (d *nodeDaemon) Status() any {
	if s := d.monitor.node.Load().backups.Snapshot(); !s.IsUnused() {
		return s
	}
	return nil
}
