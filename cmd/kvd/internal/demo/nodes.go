package demo

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// demoNode is one of the nodes of the demo.
type demoNode struct {
	id, addr, data string
	child          *childNode     // nil while it is down
	ringClient     *client.Client // for demo.ring; nil until its first use
	// direct sends every request to this node. It is nil while the node is down.
	direct atomic.Pointer[client.ClusterClient]
}

const (
	demoNodes    = 5
	demoReplicas = 3
)

// startNodes creates a CA and starts the initial nodes.
func (d *demo) startNodes(ctx context.Context) (err error) {
	start := time.Now()
	if _, err = netquic.CreateAuthority(d.env.Client.TLS); err != nil {
		return err
	}

	// Another process may take a free port before the node binds it.
	for tries := 3; ; tries-- {
		err := d.startNodesOnce(ctx)
		if err == nil {
			break
		}
		if tries == 1 || !strings.Contains(err.Error(), syscall.EADDRINUSE.Error()) {
			return err
		}
		for _, n := range d.nodes {
			n.kill()
		}
	}

	if err := d.awaitConnected(ctx); err != nil {
		return err
	}

	d.env.Client.Addr = d.nodes[0].addr
	d.client = d.env.ClusterClient(nil)
	var addrs []string
	for _, n := range d.nodes {
		addrs = append(addrs, n.addr)
	}

	// feedChange (watcher.go) turns on the change feed of the clients' bucket.
	err = errors.Join(d.change(ctx, feedChange), d.change(ctx, sloppyChange), d.learnOwners(ctx))
	if err != nil {
		return err
	}

	d.say("Started five nodes at %s. Each key has three replicas.", strings.Join(addrs, ", "))
	return d.printMeasurements("start", map[string]any{"nodes": addrs, "replicas": demoReplicas,
		"seconds": time.Since(start).Seconds()})
}

// change makes a topology change in the new cluster. The nodes may not all be connected yet, so it
// retries for up to 30 seconds.
func (d *demo) change(ctx context.Context, change ring.Change) error {
	for began := time.Now(); ; time.Sleep(50 * time.Millisecond) {
		_, err := d.client.Members(ctx, &change, false) // false: not only a plan
		if err == nil || ctx.Err() != nil || time.Since(began) > 30*time.Second {
			return err
		}
	}
}

// startNodesOnce makes one attempt to start the initial nodes on newly chosen ports.
func (d *demo) startNodesOnce(ctx context.Context) error {
	addrs, err := freePorts(demoNodes)
	if err != nil {
		return err
	}

	d.nodes = nil
	d.members = nil
	for i, addr := range addrs {
		n := &demoNode{id: fmt.Sprintf("n%d", i+1), addr: addr}
		n.data = filepath.Join(d.temp, n.id)
		d.nodes = append(d.nodes, n)
		d.members = append(d.members, n.id+"="+addr)
	}

	// No node is ready until all are running, so the failure of one must end the others.
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	var starts sync.WaitGroup
	for _, n := range d.nodes {
		starts.Go(func() {
			if err := d.startInitialNode(ctx, n); err != nil {
				fail(fmt.Errorf("%s: %w", n.id, err))
			}
		})
	}
	starts.Wait()
	return context.Cause(ctx)
}

// startAll restarts the stopped nodes on their existing data directories.
func (d *demo) startAll(ctx context.Context) error {
	for _, n := range d.nodes {
		if err := d.startNode(ctx, n); err != nil {
			return fmt.Errorf("%s: %w", n.id, err)
		}
	}
	return nil
}

// startNode starts a node. Without flags, the node takes its identity from its data directory.
func (d *demo) startNode(ctx context.Context, n *demoNode, flags ...string) (err error) {
	n.child, err = startChildNode(ctx, append(flags, "--data", n.data, "--listen", n.addr,
		"--tls", d.env.Client.TLS, "--known-nodes", filepath.Join(d.temp, "known_nodes"),
		"--memtable", "16MiB", "--cache", "16MiB")...)
	if err == nil {
		n.direct.Store(d.directClient(n.addr))
	}
	return err
}

// startInitialNode starts one of the initial nodes, whose data directory may be empty.
func (d *demo) startInitialNode(ctx context.Context, n *demoNode) error {
	return d.startNode(ctx, n, "--id", n.id, "--cluster", strings.Join(d.members, ","))
}

// kill ends a node with SIGKILL, if it runs.
func (n *demoNode) kill() {
	if n.child != nil {
		n.child.kill()
	}
	n.forget()
}

// forget releases the resources of a node whose process has exited.
func (n *demoNode) forget() {
	if n.ringClient != nil {
		_ = n.ringClient.Close() // the node is gone
	}
	if direct := n.direct.Swap(nil); direct != nil {
		_ = direct.Close() // this also fails its requests in flight
	}
	n.child = nil
	n.ringClient = nil
}

// freePorts returns n unused UDP addresses on loopback. They are below the ephemeral range, so that
// a node that is down for a while finds its port still free.
func freePorts(n int) (addrs []string, err error) {
	const lowest, highest = 20000, 32000
	for tries := 100 * n; len(addrs) < n; tries-- {
		c, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1),
			Port: lowest + rand.IntN(highest-lowest)})
		if errors.Is(err, syscall.EADDRINUSE) && tries > 0 {
			continue
		}
		if err != nil {
			return nil, err
		}
		defer c.Close() // held until all are found, so that they differ
		addrs = append(addrs, c.LocalAddr().String())
	}
	return addrs, nil
}

// ring returns the ring as n sees it.
func (d *demo) ring(ctx context.Context, n *demoNode) (wire.Ring, error) {
	if n.ringClient == nil {
		c, err := d.env.Caller(n.addr)
		if err != nil {
			return wire.Ring{}, err
		}
		n.ringClient = client.NewClient(c, netquic.ErrInDoubt)
	}
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	return n.ringClient.Ring(ctx)
}

// awaitConnected waits until all nodes are connected to each other.
func (d *demo) awaitConnected(ctx context.Context) error {
	return d.await(ctx, func(r *wire.Ring, _ time.Time) bool {
		for _, m := range r.Members {
			if !m.Connected {
				return false
			}
		}
		return true
	})
}

// awaitEqual waits until no hints are pending and anti-entropy has found every pair of nodes equal
// since the call.
func (d *demo) awaitEqual(ctx context.Context) error {
	began := time.Now()
	return d.await(ctx, func(r *wire.Ring, at time.Time) bool {
		elapsed := at.Sub(began).Seconds()
		for _, m := range r.Members {
			// EqualSeconds is the age of the last comparison that found no difference.
			wasFoundEqual := m.EqualSeconds != nil && *m.EqualSeconds <= elapsed
			if m.ID != r.Self && (m.Hints > 0 || !wasFoundEqual) {
				return false
			}
		}
		return true
	})
}

// await polls until ok accepts the ring of every running node. at is the time of the query.
func (d *demo) await(ctx context.Context, ok func(r *wire.Ring, at time.Time) bool) error {
	for end := time.Now().Add(2 * time.Minute); ; {
		all := true
		for _, n := range d.nodes {
			if n.child == nil {
				continue
			}
			at := time.Now()
			r, err := d.ring(ctx, n)
			if err != nil || !ok(&r, at) {
				all = false
			}
		}

		switch {
		case all:
			return nil
		case ctx.Err() != nil:
			return ctx.Err()
		case time.Now().After(end):
			return errors.New("the cluster did not converge within two minutes")
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// clean kills the nodes and deletes their files.
func (d *demo) clean() error {
	d.watcher.close()
	if d.client != nil {
		_ = d.client.Close() // the nodes are about to be killed
	}
	for _, n := range d.nodes {
		n.kill()
	}
	return os.RemoveAll(d.temp)
}

// stopNodes ends all nodes cleanly.
func (d *demo) stopNodes(ctx context.Context) error {
	for _, n := range d.nodes {
		if err := n.child.cmd.Process.Signal(syscall.SIGTERM); err != nil {
			return fmt.Errorf("%s: %w", n.id, err)
		}
	}

	late := time.After(time.Minute)
	for _, n := range d.nodes {
		select {
		case <-n.child.done:
		case <-ctx.Done():
			return ctx.Err()
		case <-late:
			return fmt.Errorf("%s did not stop within a minute of SIGTERM", n.id)
		}
		if err := n.child.failure(); err != nil {
			return fmt.Errorf("%s did not shut down cleanly: %w", n.id, err)
		}
		n.forget()
	}

	return nil
}

// keep runs the cluster until ctx is canceled, and restarts any node that the user kills.
func (d *demo) keep(ctx context.Context) error {
	if err := d.startAll(ctx); err != nil {
		return err
	}
	if err := d.awaitConnected(ctx); err != nil {
		return err
	}

	self, err := os.Executable()
	if err != nil {
		return err
	}

	var pids []string
	for _, n := range d.nodes {
		pids = append(pids, fmt.Sprintf("%s %d", n.id, n.child.cmd.Process.Pid))
	}

	d.say("\nThe nodes are running again (process IDs: %s). Try this in another terminal:\n\n"+
		"  alias kvd=%s\n"+
		"  export KVD_ADDR=%s KVD_TLS=%s\n"+
		"  kvd ring                       show the nodes and their partitions\n"+
		"  kvd put greeting 'hello'       write a key; read it with kvd get greeting\n"+
		"  kvd explain greeting           show the replicas of the key\n"+
		"  kill -9 %-22d take a node down for %s; reads and writes still work\n\n"+
		"Press Ctrl-C to stop the nodes and delete their files.", strings.Join(pids, ", "),
		display.ShellQuote(display.ShellQuote(self)), // the shell parses an alias again at each use
		d.nodes[0].addr, display.ShellQuote(d.env.Client.TLS),
		d.nodes[4].child.cmd.Process.Pid, restartDelay)

	if err := d.printMeasurements("keep", map[string]any{"addr": d.nodes[0].addr,
		"tls": d.env.Client.TLS, "process": d.nodes[4].child.cmd.Process.Pid}); err != nil {
		return err
	}

	var wg sync.WaitGroup
	for _, n := range d.nodes {
		wg.Go(func() { d.keepUp(ctx, n) })
	}
	wg.Wait()
	return nil
}

// restartDelay is the delay before a node that the user killed is restarted.
const restartDelay = 20 * time.Second

// keepUp restarts n whenever its process exits, until ctx is canceled.
func (d *demo) keepUp(ctx context.Context, n *demoNode) {
	pause := func(t time.Duration) bool {
		select {
		case <-time.After(t):
			return true
		case <-ctx.Done():
			return false
		}
	}

	for {
		select {
		case <-n.child.done:
		case <-ctx.Done():
			return
		}

		// Ctrl-C at a terminal also reaches the nodes. Wait for ctx, so as not to report that.
		if !pause(200 * time.Millisecond) {
			return
		}

		d.say("%s has stopped. Restarting it in %s.", n.id, restartDelay)
		if !pause(restartDelay) {
			return
		}

		n.forget()
		if err := d.startNode(ctx, n); err != nil {
			d.say("Cannot restart %s: %v", n.id, err)
			return
		}
		d.say("Restarted %s as process %d. kvd ring shows its pending hints.", n.id,
			n.child.cmd.Process.Pid)
	}
}

// installHint returns an installation command if kvd is not in PATH.
func installHint() string {
	if _, err := exec.LookPath("kvd"); err == nil {
		return ""
	}
	return "  go install ./cmd/kvd         install kvd (Go's bin directory must be in your PATH)\n"
}
