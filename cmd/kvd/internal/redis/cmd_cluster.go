package redis

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha1"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Every node serves every key, and SCAN, KEYS, DBSIZE and FLUSHDB cover all keys on every node,
// which is what a client with a single address expects. A client in cluster mode sends these
// commands to each primary and merges the replies. To give both the right result, a node describes
// the cluster as one shard: itself as the primary of all slots, the other live nodes as replicas.
//
// The responding node names itself, not an agreed primary. It is certainly up and listening, and
// clients that start from different nodes use different ones. No node ever replies with MOVED.
//
// Clients should leave a node that cannot reach a majority. That node cannot name a better primary,
// because it does not know which of the others work. It therefore refuses to describe the cluster,
// and clients then ask the next node.

// cluster is the cluster layout that is reported to clients.
type cluster struct {
	nodes []clusterNode // the primary, which is this node, then the other live nodes by name
	// isDown means that the bucket is linearizable, so that commands need a quorum, and that most
	// members are unreachable. If exactly half of them are, it is false, because no other node can
	// be in a better position.
	isDown bool
}

const errMinority = replyError("CLUSTERDOWN this node cannot reach a majority of the cluster")

type clusterNode struct {
	id         string
	host, port string
}

const slots = 16384

// describe returns the live nodes of the cluster, or nil on a standalone node.
func (d *Server) describe() (*cluster, error) {
	ctx, cancel := context.WithTimeout(d.Context, frontend.StoreTimeout)
	defer cancel()
	known, err := d.o.Store.Ring(ctx)
	if errors.Is(err, client.ErrNoCluster) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return d.clusterOf(&known), nil
}

// clusterOf returns the cluster layout, or nil if clients could not reach the other nodes. Members
// do not tell each other their Redis ports, so it assumes that every node's Redis port has the same
// offset from its node port as this node's.
func (d *Server) clusterOf(known *wire.Ring) *cluster {
	self := slices.IndexFunc(known.Members, func(m wire.RingMember) bool {
		return m.ID == known.Self
	})
	own, isTCP := d.addr.(*net.TCPAddr)
	if self < 0 || !isTCP {
		return nil
	}

	distance := own.Port - portOf(known.Members[self].Addr)
	c := &cluster{nodes: make([]clusterNode, 1)}
	if reached, all := frontend.ReachedMembers(known); 2*reached < all {
		rules, _ := ring.ParseRules(known.Buckets) // the node has validated them
		// Next is the bucket's policy, or the one to which it is being changed.
		c.isDown = rules.Rule(cmp.Or(d.o.Bucket, ring.Atomic)).Next == version.Linearizable
	}

	for _, m := range known.Members {
		host, _, err := net.SplitHostPort(m.Addr)
		if err != nil || (own.IP.IsLoopback() && !netquic.IsLoopback(m.Addr)) {
			return nil
		}
		n := clusterNode{string(m.ID), host, strconv.Itoa(portOf(m.Addr) + distance)}
		if m.ID == known.Self {
			c.nodes[0] = n
		} else if m.State != "down" {
			c.nodes = append(c.nodes, n)
		}
	}
	slices.SortFunc(c.nodes[1:], func(a, b clusterNode) int { return cmp.Compare(a.id, b.id) })
	return c
}

func portOf(addr string) int {
	_, port, _ := net.SplitHostPort(addr)
	n, _ := strconv.Atoi(port)
	return n
}

// redisID returns the node's ID in the Redis format of 40 hex digits.
func (n *clusterNode) redisID() string {
	sum := sha1.Sum([]byte(n.id))
	return hex.EncodeToString(sum[:])
}

var slotCommands = []command{
	{name: "cluster", arity: -2, rule: anyUser, do: clusterCommand},
	{name: "readonly", arity: 1, rule: anyUser, on: replyOK},
	{name: "readwrite", arity: 1, rule: anyUser, on: replyOK},
}

// replyOK implements commands that have no effect in kvd.
func replyOK(c *call) error {
	c.Status("OK")
	return nil
}

func clusterCommand(s *session, r request) error {
	c, err := s.server.describe()
	if err != nil {
		return err
	}
	if c == nil {
		return replyError("ERR This instance has cluster support disabled")
	}

	what := string(bytes.ToLower(r.args[1]))
	wantsLayout := what == "slots" || what == "shards" || what == "nodes"
	switch {
	case c.isDown && wantsLayout:
		return errMinority
	case what == "slots" && len(r.args) == 2:
		s.slots(c)
	case what == "shards" && len(r.args) == 2:
		s.shards(c)
	case what == "nodes" && len(r.args) == 2:
		s.Text(strings.Join(c.lines(), "\n") + "\n")
	case what == "info" && len(r.args) == 2:
		s.Text(c.info())
	case what == "myid" && len(r.args) == 2:
		s.Text(c.nodes[0].redisID())
	case what == "keyslot" && len(r.args) == 3:
		s.Int(int64(SlotOf(r.args[2])))
	case (what == "replicas" || what == "slaves") && len(r.args) == 3:
		var replicas []string
		if string(r.args[2]) == c.nodes[0].redisID() {
			replicas = c.lines()[1:]
		}
		s.Array(len(replicas))
		for _, line := range replicas {
			s.Text(line)
		}
	default:
		return refuse("ERR unknown subcommand or wrong number of arguments for '%s'. "+
			"Try CLUSTER HELP.", r.args[1])
	}

	return nil
}

// slots writes the reply to CLUSTER SLOTS.
func (s *session) slots(c *cluster) {
	s.Array(1)
	s.Array(2 + len(c.nodes))
	s.Int(0)
	s.Int(slots - 1)
	for _, n := range c.nodes {
		s.Array(3)
		s.Text(n.host)
		s.Int(int64(portOf(net.JoinHostPort(n.host, n.port)))) // n.port as a number
		s.Text(n.redisID())
	}
}

// shards writes the reply to CLUSTER SHARDS.
func (s *session) shards(c *cluster) {
	port := "port"
	if s.server.o.TLS != nil {
		port = "tls-port"
	}

	s.Array(1)
	s.Map(2)
	s.Text("slots")
	s.Array(2)
	s.Int(0)
	s.Int(slots - 1)
	s.Text("nodes")
	s.Array(len(c.nodes))

	for i, n := range c.nodes {
		role := "replica"
		if i == 0 {
			role = "master"
		}

		s.Map(7)
		for _, pair := range [][2]string{{"id", n.redisID()}, {"ip", n.host}, {"endpoint", n.host},
			{"role", role}, {"health", "online"}} {
			s.Text(pair[0])
			s.Text(pair[1])
		}

		s.Text(port)
		s.Int(int64(portOf(net.JoinHostPort(n.host, n.port))))
		s.Text("replication-offset")
		s.Int(1) // some clients take a replica at offset 0 for one that is still loading
	}
}

// info returns the reply to CLUSTER INFO.
func (c *cluster) info() string {
	state := "ok"
	failed := 0
	if c.isDown {
		state = "fail"
		failed = slots
	}
	return fmt.Sprintf("cluster_state:%s\r\ncluster_slots_assigned:%d\r\n"+
		"cluster_slots_ok:%d\r\ncluster_slots_pfail:0\r\ncluster_slots_fail:%d\r\n"+
		"cluster_known_nodes:%d\r\ncluster_size:1\r\n", state, slots, slots-failed, failed,
		len(c.nodes))
}

// lines describes each node in the format of CLUSTER NODES.
func (c *cluster) lines() []string {
	lines := make([]string, len(c.nodes))
	for i, n := range c.nodes {
		role := "slave " + c.nodes[0].redisID()
		owned := ""
		if i == 0 {
			role = "myself,master -"
			owned = fmt.Sprintf(" 0-%d", slots-1)
		}
		lines[i] = fmt.Sprintf("%s %s@%s %s 0 0 1 connected%s", n.redisID(),
			net.JoinHostPort(n.host, n.port), n.port, role, owned)
	}
	return lines
}

// SlotOf is the slot of a key in Redis. It is derived from the CRC16 (XMODEM) of the key's {hash
// tag}, or of the whole key if it has none.
func SlotOf(key []byte) int {
	crc := uint16(0)
	for _, b := range ring.Tag(key) {
		crc ^= uint16(b) << 8
		for range 8 {
			carry := crc >> 15
			crc = crc<<1 ^ 0x1021*carry
		}
	}
	return int(crc) % slots
}
