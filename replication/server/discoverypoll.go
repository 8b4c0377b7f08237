package server

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/vfs"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file has both sides of the poll by which a node without data finds its cluster, or learns
// that none exists yet; see discovery.go. The polling node asks each configured address whether a
// member runs there. A node without data responds with a confirmation that names its session: a
// period, identified by a random number, during which it has no topology. A new cluster is
// bootstrapped only if all addresses confirm.

// emptyQuery asks a node to confirm that it has no data. A member rejects it as an unknown change.
var emptyQuery = (&wire.Op{Kind: wire.KindMembers, OnlyPlan: true,
	Change: []byte(`{"do":"confirm-empty"}`)}).AppendTo(nil) // wire value

// emptyNode is the JSON response to emptyQuery.
type emptyNode struct {
	Session    uint64      `json:"session,string"` // random and nonzero
	ID         ring.NodeID `json:"id"`
	Addr       string      `json:"addr,omitempty"`
	ClientAddr string      `json:"client_addr,omitempty"`
	Zone       string      `json:"zone,omitempty"`
	Weight     int         `json:"weight,omitempty"`
	Disk       uint64      `json:"disk,omitempty,string"`
	Level      uint64      `json:"level,omitempty"` // allowed feature level; 0 from version 1.2
}

func decodeEmptyNode(response []byte) (n emptyNode, err error) {
	body, err := wire.DecodeResponse(response)
	if err == nil {
		err = json.Unmarshal(body, &n)
	}
	if err == nil && (n.Session == 0 || n.ID == "") {
		err = errors.New("the node does not confirm that it has no data")
	}
	return n, err
}

// emptySession is the transport handler of a node that has no data and waits for its cluster.
type emptySession struct {
	self     emptyNode
	response []byte       // to emptyQuery
	waiting  *waiting     // handles all other requests
	callers  chan string  // receives the addresses of the members that call
	isKnown  atomic.Bool  // a cluster has this node as a member, so it confirms nothing
	end      func() error // closes the port

	listensUntil time.Time // see callerWait
	// poll is memberStartup.poll, unless the network is simulated.
	poll func(ctx context.Context, listed []ring.Member, seeds []string) (string, []pollResult)
}

// newSession returns a session that has no port yet.
func (c *memberStartup) newSession(self emptyNode, isFirstStart bool) *emptySession {
	body, _ := json.Marshal(self) // it has only strings and integers
	session := &emptySession{callers: make(chan string, 1), self: self, poll: c.poll,
		waiting:  &waiting{s: c.s},
		response: append([]byte{byte(wire.StatusOK)}, body...), end: func() error { return nil }}
	if !isFirstStart {
		session.listensUntil = time.Now().Add(callerWait)
	}
	session.isKnown.Store(c.former != "")
	session.waiting.explain(nil, discoveryAdvice)
	return session
}

func (s *emptySession) hasListened() bool { return !time.Now().Before(s.listensUntil) }

// startSession binds the node's port and serves emptyQuery on it.
func (c *memberStartup) startSession(ctx context.Context,
	isFirstStart bool) (*emptySession, error) {
	s := c.s
	disk, err := c.db.Hooks().DiskNumber()
	if err != nil {
		return nil, err
	}
	self := emptyNode{Session: rand.Uint64() | 1, ID: ring.NodeID(s.ID), Addr: s.Advertise,
		ClientAddr: s.AdvertiseClients, Zone: s.Zone, Weight: s.Weight, Disk: disk,
		Level: ring.AllowedLevel(s.holdsLevel())}

	s.Listen = cmp.Or(s.Listen, s.Advertise)
	if s.Listen == "" {
		// The node chooses its port when it joins, so no other node polls it.
		return c.newSession(self, isFirstStart), nil
	}
	if err := awaitHostName(ctx, s.Listen, c.log); err != nil {
		return nil, err
	}
	if err := c.bind(ctx, s.Listen); err != nil {
		return nil, err
	}

	session := c.newSession(self, isFirstStart) // members can call from now on
	if _, err := c.server.StartPeers(netquic.PeerOptions{}, session); err != nil {
		closeTransport(c.server)
		return nil, err
	}
	session.end = c.serveBound(ctx, session)
	return session, nil
}

func (s *emptySession) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	switch {
	case !bytes.Equal(req, emptyQuery) || s.isKnown.Load():
		return s.waiting.Call(ctx, req, dst)
	case !s.hasListened():
		// The usual refusal quotes those of the other nodes, and would grow with each poll.
		return wire.AppendError(dst, waitingError("it first listens for a running cluster")), nil
	}
	return append(dst, s.response...), nil
}

var _ netquic.PeerGate = (*emptySession)(nil)

// AdmitPeer reports the address of a caller, unless one is waiting already, and admits it.
func (s *emptySession) AdmitPeer(_, addr, _ string, _ []byte) string {
	s.isKnown.Store(true)
	select {
	case s.callers <- addr:
	default:
	}
	return ""
}

func (*emptySession) TryCall(_, dst []byte) ([]byte, bool) { return dst, false }
func (*emptySession) HearsNonMember(string) bool           { return true }
func (*emptySession) PeerClaim(string) []byte              { return nil }
func (*emptySession) HandlePeer(string, [][]byte)          {}
func (*emptySession) PeerUp(string)                        {}
func (*emptySession) PeerDown(string, error)               {}
func (*emptySession) PeerRefused(string, bool, error)      {}
func (*emptySession) PeerRejected(string, string)          {}

// rejoinMarker returns the path of the file that holds c.former. It applies only while the database
// has no topology. Checkpoints and backups do not include it.
func (s *settings) rejoinMarker() string { return filepath.Join(s.Dir, "rejoin") }

// rememberMember stores the address of a member of the cluster that this node belongs to. The node
// then takes part in no bootstrap, even if it restarts while that member is down.
func (c *memberStartup) rememberMember(addr string) error {
	if c.former != "" {
		return nil
	}
	c.former = addr
	return vfs.ReplaceFile(vfs.OS, c.s.rejoinMarker(), []byte(addr))
}

// recallMember loads what rememberMember has stored. A node without other addresses joins there.
func (c *memberStartup) recallMember() error {
	addr, err := os.ReadFile(c.s.rejoinMarker())
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	c.former = string(addr)
	if c.former != "" && c.bootstrapsSingle() {
		c.seeds = []string{c.former}
	}
	return err
}

// pollResult is the outcome of polling one IP address.
type pollResult struct {
	name      string      // the host:port in the settings
	id        ring.NodeID // the node that the member list has there; "" for other addresses
	isOwnName bool        // name is a host name that stands for one particular node
	node      emptyNode   // valid if err is nil
	err       error
}

// poll queries the listed nodes and every IP address of seeds. It returns as soon as it finds a
// running member. Otherwise it returns at least one result for each listed node and each seed.
func (c *memberStartup) poll(ctx context.Context, listed []ring.Member,
	seeds []string) (member string, results []pollResult) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()

	var mu sync.Mutex
	queries := map[string]func() (emptyNode, error){} // so that each IP address is queried once
	query := func(addr string) (emptyNode, error) {
		mu.Lock()
		if queries[addr] == nil {
			queries[addr] = sync.OnceValues(func() (emptyNode, error) {
				return c.queryEmpty(ctx, addr)
			})
		}
		once := queries[addr]
		mu.Unlock()
		return once()
	}

	record := func(r pollResult, addr string) {
		mu.Lock()
		defer mu.Unlock()
		results = append(results, r)
		if r.err == errIsMember && member == "" {
			member = addr
			cancel()
		}
	}

	targets := slices.Clone(listed)
	for _, addr := range seeds {
		targets = append(targets, ring.Member{Addr: addr})
	}

	var tasks sync.WaitGroup
	for _, target := range targets {
		tasks.Go(func() {
			addrs, err := resolveOneFamily(ctx, target.Addr)
			if err != nil {
				record(pollResult{name: target.Addr, err: err}, "")
			}
			for _, addr := range addrs {
				tasks.Go(func() {
					// isOwnName lets confirmEmpty (discovery.go) detect a stale DNS record for the
					// host name of a seed. That check applies only if the name resolves to one
					// address, and the initial member list has several nodes.
					r := pollResult{name: target.Addr, id: target.ID, isOwnName: target.ID == "" &&
						hasHostName(target.Addr) && len(addrs) == 1 &&
						strings.Contains(c.s.initial, ",")}
					r.node, r.err = query(addr)
					record(r, addr)
				})
			}
		})
	}

	tasks.Wait()
	slices.SortFunc(results, func(a, b pollResult) int { return cmp.Compare(a.name, b.name) })
	return member, results
}

var errIsMember = errors.New("the node is a member of a cluster")

// queryEmpty returns the confirmation of the node at addr, or errIsMember.
func (c *memberStartup) queryEmpty(ctx context.Context, addr string) (n emptyNode, err error) {
	cert, err := netquic.LoadClient(c.s.TLSDir, c.s.ID)
	if err != nil {
		return n, err
	}

	conn, err := netquic.NewClient(addr, netquic.Options{ClientCert: cert})
	if err != nil {
		return n, err
	}
	defer conn.Close()

	if err := conn.Connect(ctx); err != nil {
		return n, err
	}

	// A member returns its ring. A node that waits for its cluster refuses with ErrDraining, but so
	// does a member that is not serving, so only the response to emptyQuery is a confirmation.
	_, err = client.NewClient(conn, netquic.ErrInDoubt).Ring(ctx)
	if !errors.Is(err, wire.ErrDraining) {
		return n, cmp.Or(err, errIsMember)
	}

	response, err := conn.Call(ctx, emptyQuery, nil)
	if err != nil {
		return n, err
	}
	return decodeEmptyNode(response)
}

// resolveOneFamily returns the IPv4 addresses of host:port, or its IPv6 addresses if it has no
// others. A node with a name in both families may listen on IPv4 only. Without an error, the result
// is not empty.
func resolveOneFamily(ctx context.Context, addr string) ([]string, error) {
	host, port, _ := net.SplitHostPort(addr) // validated by Config.Check
	ips, err := net.DefaultResolver.LookupIPAddr(ctx, host)
	if err == nil && len(ips) == 0 {
		err = &net.AddrError{Err: "no address", Addr: host}
	}

	var v4, all []string
	for _, ip := range ips {
		all = append(all, net.JoinHostPort(ip.String(), port))
		if ip.IP.To4() != nil {
			v4 = append(v4, all[len(all)-1])
		}
	}

	if v4 != nil {
		return v4, err
	}
	return all, err
}

// hasHostName reports whether addr is a host:port whose host is not an IP address.
func hasHostName(addr string) bool {
	host, _, err := net.SplitHostPort(addr)
	return err == nil && net.ParseIP(host) == nil
}
