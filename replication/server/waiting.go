package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	"kvd/lsm/shellword"
	"kvd/netquic"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A node that is no member yet refuses all clients, and tells them what it waits for.

// What ends the wait of a node that looks for its cluster.
const (
	discoveryAdvice = "start a member of the existing cluster, or, for a new cluster, all nodes " +
		"of --cluster and --join"
	rejoinAdvice  = "start the members of that cluster; " + rebuildAdvice
	rebuildAdvice = "to build a new cluster instead, stop the old members and restart this node " +
		"on an empty data directory"
)

// joinAdvice says what ends the wait of the node self, which asks to join the members m.
func joinAdvice(m *wire.ClusterMembers, self ring.NodeID) string {
	var absent []string
	for _, x := range m.Members {
		if x.Voter && (x.ID == self || x.Alive != "alive") {
			absent = append(absent, string(x.ID))
		}
	}
	advice := "start the members that are down; "
	if absent != nil {
		advice += "if most voters or their disks are lost, run on a member: kvd node recover " +
			"--dead " + shellword.Quote(strings.Join(absent, ",")) + " --accept-loss; "
	}
	return advice + rebuildAdvice
}

const waitingText = " is waiting for its cluster" // wire value

// IsWaiting reports whether err is the refusal of a node that has yet to bootstrap or join its
// cluster.
func IsWaiting(err error) bool {
	return errors.Is(err, wire.ErrDraining) && strings.Contains(err.Error(), waitingText)
}

// waitingError is such a refusal. It makes the client try another node.
type waitingError string

func (e waitingError) Error() string { return string(e) }
func (e waitingError) Unwrap() error { return wire.ErrDraining }

// waiting is the transport handler of such a node.
type waiting struct {
	s       *settings
	refusal atomic.Pointer[waitingError]
}

// explain sets the reason for the wait, which may be nil. Clients without credentials can connect
// to a secure node, which therefore names the addresses of others only in its log.
func (w *waiting) explain(reason error, advice string) {
	text := w.s.ID + waitingText
	if reason != nil && !w.s.Secure {
		text += ": " + reason.Error()
	}
	w.refusal.Store(new(waitingError(text + "; " + advice)))
}

func (w *waiting) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	return wire.AppendError(dst, *w.refusal.Load()), nil
}

func (*waiting) TryCall(_, dst []byte) ([]byte, bool) { return dst, false }

// serveBound lets h take over the bound port. end closes it.
func (c *memberStartup) serveBound(ctx context.Context, h netquic.Handler) (end func() error) {
	server := c.server
	c.server = nil
	ctx, cancel := context.WithCancel(ctx)
	served := make(chan error, 1)
	go func() { served <- server.Serve(ctx, h) }()
	return func() error {
		cancel()
		return <-served
	}
}

func stoppedWaiting(ctx context.Context) error {
	return fmt.Errorf("stopped while waiting for the cluster: %w", ctx.Err())
}
