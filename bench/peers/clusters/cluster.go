package main

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"
	"kvd/cmd/kvprove/udpproxy"
	"kvd/netquic"

	"kvd/cmd/kvprove/testaddr"
)

// replicas is kvd's default replication factor.
const replicas = 3

// driverName is the name of the only process in a group that is not a server.
const driverName = "driver"

// cluster is a kvd cluster with a driver process of the same build.
type cluster struct {
	*group
	build   *build
	nodes   []*node
	trust   []string // flags with which kvd authenticates the nodes
	config  driver.Config
	jobs    *json.Encoder
	replies *json.Decoder

	memoryMiB    int
	syncDelay    time.Duration
	delayedSyncs atomic.Int64
}

// layout describes a new cluster.
type layout struct {
	nodes      int
	standalone bool          // one node that is not yet a member
	basic      bool          // see driver.Config.Basic
	roundTrip  time.Duration // added between nodes, but not between clients and nodes
	syncDelay  time.Duration // added to each sync of the first node
	memoryMiB  int           // limit of each node, or 0
	core       string        // see group.core
	frontEnds  [][]string    // flags that give the first nodes a front end

	hasSmallDisk bool // the last node has a volume of smallDiskBytes
}

type node struct {
	*process
	id, listen, advertise, admin string
}

// withCluster starts a cluster, waits until it is healthy, calls use, and removes the cluster.
func (t *turn) withCluster(ctx context.Context, l layout, use func(*cluster) error) error {
	g, err := newGroup(ctx)
	if err != nil {
		return err
	}
	defer g.close()

	g.core = l.core
	c := &cluster{group: g, build: t.build, syncDelay: l.syncDelay, memoryMiB: l.memoryMiB}
	if l.standalone {
		err = c.startStandalone(l)
	} else {
		err = c.bootstrap(l)
	}

	if err == nil {
		t.logf("  the cluster is up; n1 has pid %d and http://%s", c.nodes[0].Pid, c.nodes[0].admin)
		err = use(c)
	}
	return cmp.Or(context.Cause(g.ctx), err)
}

// bootstrap starts the members of a new cluster, waits until it is healthy, and starts the driver.
func (c *cluster) bootstrap(l layout) error {
	tls := filepath.Join(c.dir, "tls")
	if _, err := netquic.CreateAuthority(tls); err != nil {
		return err
	}

	c.trust = []string{"--tls", tls}
	c.config = driver.Config{Authority: filepath.Join(tls, netquic.AuthorityCertFile),
		Direct: map[string]string{}}
	var members []string
	for range l.nodes {
		x := c.addNode()
		if l.roundTrip > 0 {
			proxy, err := udpproxy.New(x.listen)
			if err != nil {
				return err
			}
			// The nodes are not registered as peers, so that their packets stay in order.
			proxy.ClientDelay.Store(int64(l.roundTrip / 2))
			x.advertise = proxy.Addr()
			c.cleanups = append(c.cleanups, proxy.Close)
		}
		members = append(members, x.id+"="+x.advertise)
		c.config.Addrs = append(c.config.Addrs, x.advertise)
		c.config.Direct[x.advertise] = x.listen
	}

	if l.hasSmallDisk {
		if err := c.mountSmallDisk(c.nodes[l.nodes-1]); err != nil {
			return err
		}
	}

	for i, x := range c.nodes {
		args := []string{"--cluster", strings.Join(members, ","),
			"--buckets", "atomic=linearizable"}
		if i < len(l.frontEnds) {
			args = append(args, l.frontEnds[i]...)
		}
		if err := c.startNode(x, args...); err != nil {
			return err
		}
	}

	if err := retry(c.ctx, c.checkHealth); err != nil {
		return err
	}
	return c.startDriver()
}

// startStandalone starts one node, which creates its own certificate, and a driver that trusts the
// node by its pinned public key.
func (c *cluster) startStandalone(l layout) (err error) {
	x := c.addNode()
	x.process, err = c.start(x.id, c.serveCommand(x))
	if err != nil {
		return err
	}

	tls := filepath.Join(c.dir, x.id, "tls")
	err = retry(c.ctx, func() error {
		pin, err := netquic.ReadPin(filepath.Join(tls, netquic.CertFile))
		if err != nil {
			return err
		}
		c.trust = []string{"--pin", pin.String()}
		c.config = driver.Config{Addrs: []string{x.listen}, Pin: pin.String(), Basic: l.basic,
			Authority: filepath.Join(tls, netquic.AuthorityCertFile)}
		return c.checkHealth()
	})

	if err != nil {
		return err
	}
	return c.startDriver()
}

func (c *cluster) addNode() *node {
	x := &node{id: fmt.Sprintf("n%d", len(c.nodes)+1), listen: testaddr.Free(),
		admin: testaddr.Free()}
	x.advertise = x.listen
	c.nodes = append(c.nodes, x)
	return x
}

func (c *cluster) serveCommand(x *node, args ...string) *exec.Cmd {
	return c.command(c.build.kvd, append([]string{"serve", "--data", x.id, "--listen", x.listen,
		"--admin", x.admin, "--http", "off"}, args...)...)
}

// startNode starts a member.
func (c *cluster) startNode(x *node, args ...string) (err error) {
	cmd := c.serveCommand(x, slices.Concat([]string{"--id", x.id}, c.trust, args)...)
	if c.memoryMiB > 0 {
		if cmd, err = c.limitMemory(x, cmd); err != nil {
			return err
		}
	}
	if c.syncDelay > 0 && x == c.nodes[0] {
		x.process, err = c.startWithSlowDisk(x.id, cmd, c.syncDelay, &c.delayedSyncs)
	} else {
		x.process, err = c.start(x.id, cmd)
	}
	return err
}

func (c *cluster) checkHealth() error {
	command := []string{"health"}
	if len(c.nodes) < replicas {
		command = []string{"node", "ls"} // health would warn of the missing replicas
	}
	var out bytes.Buffer
	if _, err := c.kvd(&out, command...); err != nil {
		return fmt.Errorf("%w%s", err, &out)
	}
	return nil
}

// kvd runs a command of the cluster's build against the newest node.
func (c *cluster) kvd(stdout io.Writer, args ...string) (*os.ProcessState, error) {
	var stderr bytes.Buffer
	cmd := c.command(c.build.kvd, slices.Concat(args, c.trust,
		[]string{"--addr", c.nodes[len(c.nodes)-1].listen})...)
	cmd.Stdout, cmd.Stderr = stdout, &stderr
	if err := cmd.Run(); err != nil {
		return nil, fmt.Errorf("kvd %s: %w: %s", args[0], err, &stderr)
	}
	return cmd.ProcessState, nil
}

func (c *cluster) startDriver() error {
	cmd := c.command(c.build.driver)
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if _, err := c.start(driverName, cmd); err != nil {
		return err
	}
	c.jobs = json.NewEncoder(stdin)
	c.replies = json.NewDecoder(stdout)
	return c.jobs.Encode(c.config)
}

// run runs a job in the driver process.
func (c *cluster) run(job driver.Job) (*bench.Result, error) {
	if err := c.jobs.Encode(job); err != nil {
		return nil, err
	}
	return c.awaitReply()
}

func (c *cluster) awaitReply() (*bench.Result, error) {
	var reply driver.Reply
	if err := c.replies.Decode(&reply); err != nil {
		<-c.ctx.Done() // the driver has exited, and the cause has its log
		return nil, context.Cause(c.ctx)
	}
	if reply.Error != "" {
		return nil, errors.New(reply.Error)
	}
	return reply.Result, nil
}

// metric returns the sum of a metric over its labels and over the given nodes.
func (c *cluster) metric(name string, nodes ...*node) (sum float64, _ error) {
	for _, x := range nodes {
		request, err := http.NewRequestWithContext(c.ctx, "GET", "http://"+x.admin+"/metrics", nil)
		if err != nil {
			return 0, err
		}
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return 0, err
		}
		v, err := sumMetric(response.Body, name)
		if err = errors.Join(err, response.Body.Close()); err != nil {
			return 0, fmt.Errorf("metrics of %s: %w", x.id, err)
		}
		sum += v
	}

	return sum, nil
}

// sumMetric adds up the samples of one metric in the Prometheus text format.
func sumMetric(text io.Reader, name string) (sum float64, _ error) {
	found := false
	lines := bufio.NewScanner(text)
	for lines.Scan() {
		line := lines.Text()
		if strings.HasPrefix(line, name+" ") || strings.HasPrefix(line, name+"{") {
			v, err := strconv.ParseFloat(line[strings.LastIndexByte(line, ' ')+1:], 64)
			if err != nil {
				return 0, err
			}
			sum += v
			found = true
		}
	}

	if lines.Err() == nil && !found {
		return 0, fmt.Errorf("%s is missing", name)
	}
	return sum, lines.Err()
}
