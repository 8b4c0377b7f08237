package server

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/netquic"
	"kvd/replication"
	"kvd/replication/access"
	"kvd/replication/client"
	"kvd/replication/cluster"
)

// ErrClosed is returned by Run if the Server is closed or has already run.
var ErrClosed = errors.New("the server is closed or has already run")

// Server is a kvd node: a database, its replication and its transport. Its methods may be called
// concurrently.
type Server struct {
	settings *settings // used by Open, and then only by Run
	openedIn time.Duration
	operator string // see OperatorTokenPath; it does not change once it is set
	current  atomic.Pointer[Components]
	client   *client.ClusterClient
	close    func() error

	// db and node are owned by Run while it is running. They may be nil after a failed conversion.
	db   *lsm.DB
	node *servedNode

	mu      sync.Mutex
	used    bool               // Run or Close has been called
	stop    context.CancelFunc // cancels Run; nil before Run
	running sync.WaitGroup
}

// Open opens the database, binds the port, and bootstraps or joins a cluster if c asks for that. A
// node without data waits until it is a member or ctx is canceled; ctx has no effect after Open
// returns. If the directory or the port is in use, Open waits up to a second for it.
//
// The node serves requests once Run is called. The caller must call Close. On Windows, Open fails
// with errors.ErrUnsupported.
func Open(ctx context.Context, c Config) (*Server, error) {
	if err := checkPlatform(); err != nil {
		return nil, err
	}

	s := &Server{settings: newSettings(c)}
	if err := s.settings.check(); err != nil {
		return nil, err
	}

	s.settings.guard = access.NewGuard(s.settings.Logger)
	s.settings.requests = budget.NewMemory(s.settings.applyMemory())
	start := time.Now()
	var err error
	s.db, err = s.settings.openDatabase(ctx)
	if err != nil {
		return nil, fmt.Errorf("open %s: %w", c.Dir, err)
	}

	s.openedIn = time.Since(start)
	if err := s.openNode(ctx); err != nil {
		return nil, errors.Join(err, s.closeDatabase())
	}

	s.client = client.NewClusterClient([]string{localAddress(s.Addr())}, s.dial, netquic.ErrInDoubt)
	s.close = sync.OnceValue(s.shutDown)
	return s, nil
}

// openNode binds the port, creates the node and calls Hooks.Opened.
func (s *Server) openNode(ctx context.Context) error {
	n, err := s.settings.openTransport(ctx, s.db)
	if err != nil {
		return err
	}

	if s.operator == "" {
		s.operator = s.settings.operatorToken(n.cluster == nil)
	}

	n.gate = s.settings.newGate(n, s.operator)
	c := Components{Config: s.settings.Config, Addr: n.server.Addr().String(), Pin: n.pin,
		DatabaseID: s.db.ID(), OpenedIn: s.openedIn, Node: n.node, Cluster: n.cluster,
		Identity: n.identity, Joined: n.joined, Guard: s.settings.guard,
		Requests: s.settings.requests}
	if n.peers != nil {
		c.PeerMetrics = n.peers.Metrics
	}

	hooks := &s.settings.Hooks
	if hooks.Opened != nil {
		if err := hooks.Opened(ctx, c); err != nil {
			closeTransport(n.server)
			return err
		}
	}

	n.background = append(n.background, func(ctx context.Context) {
		n.node.Evict(ctx, c.Config.Logger, hooks.ReclaimPages)
	})
	if hooks.Background != nil {
		n.background = append(n.background, hooks.Background)
	}

	s.node = n
	s.current.Store(&c)
	return nil
}

// Run serves requests until ctx is canceled, Close is called, or the node is decommissioned. It
// then drains the node and returns nil. It returns an error if the node fails or is declared dead
// by its cluster. Neither a conversion to a cluster nor the renewal of a reverted disk ends Run.
//
// Run can be called only once. To restart a node, close it and open it again.
func (s *Server) Run(ctx context.Context) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	s.mu.Lock()
	if s.used {
		s.mu.Unlock()
		return ErrClosed
	}
	s.used = true
	s.stop = stop
	s.running.Add(1)
	s.mu.Unlock()
	defer s.running.Done()

	// In two cases the node restarts within this call.
	for {
		err := s.settings.run(ctx, s.node, s.db)
		switch err {
		case errConverted:
			err = s.closeConverted(ctx)
		case cluster.ErrRenewal:
			s.settings.Logger.Info("restarting with a new disk")
			s.settings.keepPort(s.node)
			err = s.closeNode()
		default:
			return err
		}
		if err != nil {
			return err
		}

		if err := s.openNode(ctx); err != nil {
			if ctx.Err() != nil && errors.Is(err, ctx.Err()) {
				return nil // an ordinary shutdown; the next Open continues from here
			}
			return err
		}
	}
}

// closeConverted closes a standalone node that has converted its data for a cluster, and makes its
// database that of a member; see convert.go.
func (s *Server) closeConverted(ctx context.Context) error {
	standalone := s.node
	err := errors.Join(s.closeNode(), s.settings.becomeMember(standalone, s.settings.Logger))
	if err == nil && s.settings.Engine.Tier.Store != nil {
		err = s.applyMemberTierOptions(ctx)
	}
	return err
}

// keepPort makes the successor of n listen on the same port, even if the system has chosen that.
func (s *settings) keepPort(n *servedNode) {
	_, port, _ := net.SplitHostPort(n.server.Addr().String())
	host, _, _ := net.SplitHostPort(s.Listen) // n has been bound to it
	s.Listen = net.JoinHostPort(host, port)
}

// applyMemberTierOptions reopens the database of a converted node. A member has other tier options
// than a standalone node, and they are fixed at lsm.Open.
func (s *Server) applyMemberTierOptions(ctx context.Context) (err error) {
	// The disk still holds both copies of the data. After a flush, recovery writes no SSTable.
	if err := s.db.Flush(); err != nil {
		s.settings.Logger.Warn("the node keeps the tier options of a standalone node; restart it "+
			"when this error is resolved", "error", err)
		return nil
	}
	if err = s.closeDatabase(); err == nil {
		s.db, err = s.settings.openDatabase(ctx)
	}
	if err != nil {
		return fmt.Errorf("the node was converted to a cluster, but %s cannot be reopened: %w",
			s.settings.Dir, err)
	}
	return nil
}

// Close stops Run if it is running, waits for it to drain the node, and closes the client, the port
// and the database. Further calls return the result of the first.
func (s *Server) Close() error { return s.close() }

func (s *Server) shutDown() error {
	s.mu.Lock()
	s.used = true
	if s.stop != nil {
		s.stop()
	}
	s.mu.Unlock()
	s.running.Wait()
	return errors.Join(s.client.Close(), s.closeNode(), s.closeDatabase())
}

// closeNode calls Hooks.Closing and closes the port, if there is an open node.
func (s *Server) closeNode() (err error) {
	if s.node == nil {
		return nil
	}
	if closing := s.settings.Hooks.Closing; closing != nil {
		err = closing()
	}
	closeTransport(s.node.server) // it is still open if Run was never called
	s.node = nil
	return err
}

func (s *Server) closeDatabase() error {
	db := s.db
	s.db = nil
	if db == nil {
		return nil
	}
	s.settings.Logger.Info("closing the database")
	return db.Close()
}

// Addr returns the host:port on which the node listens.
func (s *Server) Addr() string { return s.current.Load().Addr }

// Status returns the report that "kvd status" shows. It must not be called after Close.
func (s *Server) Status() replication.Status { return s.current.Load().Node.Status() }

// Client returns a client of the node and its cluster, which works while Run is running. It is an
// administrator: it authenticates with the node's current certificate, or with the operator token
// of a standalone node. Every call returns the same client, and Close closes it.
func (s *Server) Client() *client.ClusterClient { return s.client }

// dial creates a connection for s.client. It selects the credentials at every call, because a
// conversion to a cluster changes them.
func (s *Server) dial(addr string) (client.Caller, error) {
	c := s.current.Load()
	if c.Identity == nil {
		return netquic.NewClient(addr, netquic.Options{Pin: c.Pin, Token: s.operator})
	}
	return netquic.NewClient(addr,
		netquic.Options{Authority: c.Identity.Authority(), ClientNode: c.Identity})
}

// localAddress returns the address at which this machine reaches a listener on addr.
func localAddress(addr string) string {
	if _, port, err := net.SplitHostPort(addr); err == nil && isAnyHost(addr) {
		return net.JoinHostPort("127.0.0.1", port)
	}
	return addr
}
