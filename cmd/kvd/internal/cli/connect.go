package cli

import (
	"context"
	"errors"
	"time"

	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/server"
)

const (
	dialPause = 100 * time.Millisecond // between the attempts of DialOne on one address
	dialHedge = 250 * time.Millisecond // delay before the next address is also tried
)

// timeoutUsage returns the help text of --timeout. For commands that make many requests or start
// unbounded work on a node, no single limit would suit the whole command. The argument is the last
// word of the command, such as "drain" for "kvd node drain".
func timeoutUsage(command string) string {
	switch command {
	case "scan", "export":
		return "how long to wait for more data before failing"
	case "del":
		return "time limit for the whole command or, with a range of keys, for each request"
	case "import":
		return "time limit for connecting and for each request. The default shown is for " +
			"connecting; the default for each request is 2m"
	case "restore":
		return "with --running, time limit for connecting and for each request. The default " +
			"shown is for connecting; the default for each request is 2m"
	case "ls", "watch", "invite", "drain", "remove", "replace", "set", "replicas", "buckets",
		"pause", "resume", "abort", "recover", "keep", "decommission":
		return "how long to wait for a response"
	case "checkpoint", "compact", "scrub", "backup":
		return "time limit for connecting; does not limit the operation itself"
	}

	return "time limit for the whole command, including connecting and retries"
}

// WithTimeout applies --timeout to ctx.
func (env *Env) WithTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, env.Client.Timeout)
}

// HalfDeadline returns a context with half of the remaining time of ctx. It is for a preparatory
// step that must leave time for the main one.
func HalfDeadline(ctx context.Context) (context.Context, context.CancelFunc) {
	deadline, ok := ctx.Deadline()
	if !ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, time.Until(deadline)/2)
}

// UseBulkTimeout raises the timeout of each request to bulkTimeout, unless the user set --timeout.
func (env *Env) UseBulkTimeout() {
	if env.Origins["timeout"] == OriginDefault {
		env.Client.requestTimeout = bulkTimeout
	}
}

// Connection is a connection to the node in --addr that responded first.
type Connection struct {
	Addr      string
	Conn      *netquic.Client
	InCluster bool
}

// Client returns a client that sends its requests over n.Conn, and so to this node only. NewClient
// is told which error of the transport means that a request may have been executed.
func (n *Connection) Client() *client.Client {
	return client.NewClient(n.Conn, netquic.ErrInDoubt)
}

// Connect returns the first node in --addr that responds. It allows nodes that wait for their
// cluster the time of an ordinary bootstrap, and then returns their explanation.
func (env *Env) Connect(ctx context.Context) (*Connection, error) {
	const bootstrapTime, pause = 5 * time.Second, 100 * time.Millisecond
	var refusal error
	for end := time.Now(); refusal == nil || time.Now().Before(end); {
		n, err := env.connectFirst(ctx)
		// A node closes its port for a moment when its wait ends, so other errors are retried too.
		switch {
		case server.IsWaiting(err):
			if refusal == nil {
				end = time.Now().Add(bootstrapTime)
			}
			refusal = err
		case err == nil || refusal == nil:
			return n, err
		}
		if !Sleep(ctx, pause) {
			break
		}
	}
	return nil, refusal
}

// connectFirst is one attempt of Connect. It also tries the next address when one fails or has not
// responded within dialHedge, which bounds the cost of a dead address.
func (env *Env) connectFirst(ctx context.Context) (*Connection, error) {
	if err := env.checkClient(); err != nil {
		return nil, err
	}

	type attempt struct {
		n   *Connection
		err error
	}
	addrs := env.Client.Addrs()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // stops the other attempts

	// Each attempt runs in its own goroutine. over is closed on return, so that a late attempt
	// closes its connection. The timer next starts the attempt on the next address.
	attempts := make(chan attempt)
	over := make(chan struct{})
	defer close(over)

	next := time.NewTimer(0)
	defer next.Stop()

	var errs []error
	for tried := 0; len(errs) < len(addrs); {
		select {
		case a := <-attempts:
			if a.err == nil {
				return a.n, nil
			}
			errs = append(errs, a.err)
			next.Reset(0)

		case <-next.C:
			if tried == len(addrs) {
				continue
			}

			addr := addrs[tried]
			go func() {
				n, err := env.connectOne(ctx, addr)
				select {
				case attempts <- attempt{n, err}:
				case <-over:
					if err == nil {
						_ = n.Conn.Close() // another address responded first
					}
				}
			}()
			tried++
			next.Reset(dialHedge)
		}
	}

	return nil, errors.Join(errs...)
}

// connectOne connects to a node and determines whether it is a cluster member.
func (env *Env) connectOne(ctx context.Context, addr string) (*Connection, error) {
	conn, err := env.DialOne(ctx, addr)
	if err != nil {
		return nil, err
	}

	n := &Connection{Addr: addr, Conn: conn, InCluster: true}
	// Only a cluster member has a ring. A standalone node refuses the request with ErrNoCluster.
	_, err = n.Client().Ring(ctx)
	if errors.Is(err, client.ErrNoCluster) {
		n.InCluster = false
		err = nil
		if len(env.Client.Addrs()) > 1 {
			err = Usagef("addr %q: the node at %s is standalone; a list of addresses requires a "+
				"cluster", env.Client.Addr, addr)
		}
	}

	if err != nil { // for example, the node is shutting down
		return nil, errors.Join(err, conn.Close())
	}
	return n, nil
}

// Sleep waits for d. It returns false if ctx is canceled.
func Sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return ctx.Err() == nil
	}
}

const (
	// bulkTimeout bounds one request of an import, which may wait for flushes and compactions.
	bulkTimeout = 2 * time.Minute
	// CompactTimeout bounds a request that makes a node read or rewrite all of its data.
	CompactTimeout = 4 * 24 * time.Hour
)
