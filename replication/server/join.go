package server

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// parseJoin reads what --join says: addresses of nodes of the cluster, or the file of an
// invitation.
func parseJoin(join string) (addrs []string, invitation *netquic.Invitation, err error) {
	for item := range strings.SplitSeq(join, ",") {
		item = strings.TrimSpace(item)
		host, port, err := net.SplitHostPort(item)
		if _, portErr := net.LookupPort("udp", port); err != nil || portErr != nil || host == "" {
			addrs = nil
			break
		}
		addrs = append(addrs, item)
	}
	if addrs != nil {
		return addrs, nil, nil
	}
	invitation, err = netquic.ReadInvitation(join)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil, configErrorf("join %q: must be the host:port of a cluster member, or an "+
			"existing invitation file", join)
	}
	if err != nil {
		return nil, nil, err
	}
	return invitation.Addrs, invitation, nil
}

// accept returns the addresses of the cluster to join. What an invitation brings is put where the
// node looks for it.
func (s *settings) accept() ([]string, error) {
	addrs, invitation, err := parseJoin(s.Join)
	if err != nil || invitation == nil {
		return addrs, err
	}
	if s.ID != "" && s.ID != invitation.Name {
		return nil,
			configErrorf("%s is an invitation for node %s, but --id is %s", s.Join, invitation.Name,
				s.ID)
	}
	s.ID = invitation.Name
	return addrs, invitation.Unpack(s.TLS)
}

// nameIn chooses the name of a node that joins by the certificates in a cluster's directory. Where
// the authority's key is, that is the next free one.
func nameIn(dir string) (string, error) {
	if _, err := os.Stat(filepath.Join(dir, "ca.key")); err == nil {
		return netquic.IssueNextNode(dir)
	}
	names, err := netquic.NodeNames(dir)
	if err != nil {
		return "", err
	}
	if len(names) == 1 {
		return names[0], nil
	}
	if len(names) == 0 {
		return "", &ConfigError{fmt.Errorf("%s contains no node certificate", dir),
			"on the machine that has ca.key, create an invitation with: kvd node invite NAME"}
	}
	return "",
		configErrorf("--id is required, because %s has the certificates of several nodes: %s", dir,
			strings.Join(names, ", "))
}

// wayTo returns the address of this machine on the way to another one, without sending anything,
// and whether both are the same.
func wayTo(addr string) (host string, isHere bool, err error) {
	c, err := net.Dial("udp", addr)
	if err != nil {
		return "", false, err
	}
	defer c.Close() // nothing was sent
	local, _, err := net.SplitHostPort(c.LocalAddr().String())
	if err != nil {
		return "", false, err
	}
	remote, _, err := net.SplitHostPort(c.RemoteAddr().String())
	return local, local == remote, err
}

// listenNear opens a port for a node that joins and was not told where: on the address by which it
// reaches the cluster, the port that the node there has. On the same machine it is one of the next
// that are free and no member's, each second one: those between are for admins.
func (c *clusterNode) listenNear(ctx context.Context, before *succession) error {
	host, seed, isHere, err := c.near()
	if err != nil {
		return err
	}
	_, service, _ := net.SplitHostPort(seed) // it was checked
	port, err := net.LookupPort("udp", service)
	if err != nil {
		return err
	}
	if !isHere {
		c.s.Listen = net.JoinHostPort(host, service)
		return c.take(ctx, before)
	}
	for port += 2; port < 1<<16; port += 2 {
		c.s.Listen = net.JoinHostPort(host, strconv.Itoa(port))
		if slices.ContainsFunc(c.there.Members, func(m wire.MemberState) bool {
			return m.Addr == c.s.Listen // which is down
		}) {
			continue
		}
		if c.server, err = c.open(c.s.Listen); !errors.Is(err, syscall.EADDRINUSE) {
			return err
		}
	}
	return err
}

// near returns the address of this machine on the way to a node that it was told of.
func (c *clusterNode) near() (host, seed string, isHere bool, err error) {
	for _, seed = range c.seeds {
		if host, isHere, err = wayTo(seed); err == nil {
			break
		}
	}
	return host, seed, isHere, err
}

// client asks nodes of the cluster, by the certificate of this one.
func (c *clusterNode) client(addrs []string) (*client.ClusterClient, error) {
	return c.clientVia(addrs, func(addr string) string { return addr })
}

// nodeClient is a client that sends every request to the node at one address, whatever the ring of
// that node says. In a copy of a cluster the ring has the addresses of the original.
func (c *clusterNode) nodeClient(addr string) (*client.ClusterClient, error) {
	return c.clientVia([]string{addr}, func(string) string { return addr })
}

func (c *clusterNode) clientVia(addrs []string,
	via func(addr string) string) (*client.ClusterClient, error) {
	cert, err := netquic.LoadClient(c.s.TLS, c.s.ID)
	if err != nil {
		return nil, err
	}
	return client.NewClusterClient(addrs, func(addr string) (client.Caller, error) {
		return netquic.NewClient(via(addr), netquic.Options{ClientCert: cert})
	}, netquic.ErrInDoubt), nil
}

// ringAt returns the ring of the node at an address, or nil if none answers within a second.
func (c *clusterNode) ringAt(ctx context.Context, addr string) *wire.Ring {
	cert, err := netquic.LoadClient(c.s.TLS, c.s.ID)
	if err != nil {
		return nil
	}
	conn, err := netquic.NewClient(addr, netquic.Options{ClientCert: cert})
	if err != nil {
		return nil
	}
	defer conn.Close() // it was only asked
	ctx, cancel := context.WithTimeout(ctx, joinTry/3)
	defer cancel()
	if conn.Connect(ctx) != nil {
		return nil
	}
	r, err := client.NewClient(conn, netquic.ErrInDoubt).Ring(ctx)
	if err != nil {
		return nil
	}
	return &r
}

const (
	joinTry      = 3 * time.Second // for an answer
	joinReminder = time.Minute
	dialPause    = 100 * time.Millisecond // between attempts
)

// askCluster asks nodes at these addresses until they have answered: who starts many nodes at once
// need not care for their order. It gives up only what waiting does not mend.
func (c *clusterNode) askCluster(ctx context.Context, addrs []string,
	ask func(ctx context.Context, cluster *client.ClusterClient) error) error {
	cluster, err := c.client(addrs)
	if err != nil {
		return err
	}
	defer cluster.Close() // it has its answer
	var told time.Time
	for {
		try, cancel := context.WithTimeout(ctx, joinTry)
		err := ask(try, cluster)
		cancel()
		if err == nil || isRefusal(err) {
			return err
		}
		if ctx.Err() != nil {
			return fmt.Errorf("stopped while waiting for the cluster: %w", ctx.Err())
		}
		if time.Since(told) > joinReminder {
			told = time.Now()
			c.log.Warn("waiting for the cluster", "addresses", strings.Join(addrs, ", "), "error",
				err, "if_most_voters_are_lost", "kvd node recover")
		}
		select {
		case <-ctx.Done():
		case <-time.After(dialPause):
		}
	}
}

// look finds out who is there already.
func (c *clusterNode) look(ctx context.Context) error {
	return c.askCluster(ctx, c.seeds, func(ctx context.Context, x *client.ClusterClient) error {
		var err error
		c.there, err = x.Members(ctx, nil, false)
		return err
	})
}

// join asks the cluster to let this node in. Who is a member already is told the same once more, so
// it does no harm to ask again when an answer was lost.
func (c *clusterNode) join(ctx context.Context) (m wire.ClusterMembers, err error) {
	change := ring.Change{Do: ring.Join, Node: ring.NodeID(c.s.ID), Addr: c.addr,
		Weight: c.s.Weight, Empty: c.isEmpty, Level: ring.Features}
	if c.s.Zone != "" {
		change.Zone = &c.s.Zone
	}
	if c.s.AdvertiseClients != "" {
		change.ClientAddr = &c.s.AdvertiseClients
	}
	if change.Disk, err = c.db.DiskNumber(); err != nil {
		return m, err
	}
	err = c.askCluster(ctx, c.seeds, func(ctx context.Context, x *client.ClusterClient) error {
		asked := change
		if c.s.Replace != "" {
			if err := c.replaces(ctx, x, &asked); err != nil {
				return err
			}
		}
		m, err = x.Members(ctx, &asked, false)
		return err
	})
	if _, isRefused := errors.AsType[*ring.ChangeError](err); isRefused && c.s.isInvited() {
		err = &ConfigError{err,
			"an invitation is valid for one node; create another with: kvd node invite NAME"}
	}
	return m, err
}

// replaces has a node join in the place of another one, unless it has done so. One that is down is
// given up: who names it wants it replaced. One that is silent is waited for until it is known
// whether it is down: its partitions would wait for it.
func (c *clusterNode) replaces(ctx context.Context, cluster *client.ClusterClient,
	change *ring.Change) error {
	m, err := cluster.Members(ctx, nil, false)
	if err != nil {
		return err
	}
	old := ring.NodeID(c.s.Replace)
	for _, x := range m.Members {
		switch {
		case x.ID == change.Node:
			return nil // the answer was lost
		case x.ID == old && x.Alive != "down" && c.ringAt(ctx, x.Addr) == nil:
			return fmt.Errorf("%s is not responding, but has not been marked down yet", old)
		case x.ID == old:
			change.Dead = x.Alive == "down"
		}
	}
	change.Do, change.Node, change.By = ring.Replace, old, change.Node
	return nil
}

// isRefusal reports whether an error is one that waiting does not mend.
func isRefusal(err error) bool {
	_, isRefused := errors.AsType[*ring.ChangeError](err)
	_, isForeign := errors.AsType[*netquic.CertError](err)
	return isRefused || isForeign || errors.Is(err, netquic.ErrCertRefused) ||
		errors.Is(err, client.ErrOtherCluster) ||
		errors.Is(err, client.ErrNoCluster) || errors.Is(err, client.ErrFixedMembers)
}
