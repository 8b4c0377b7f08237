package limits

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"time"

	"kvd/lsm/budget"
)

// tooLargeForTheNode ends the error of a request that can never fit in the memory of its node.
const tooLargeForTheNode = "at once, or raise --memory"

const (
	// hangTimeout is above the longest timeout of a node, which is the minute of a scan.
	hangTimeout = 75 * time.Second
	largeBytes  = mib // the size from which a request or a response counts as large
)

// protocol is what the tests know about one protocol or port.
type protocol struct {
	name string
	dial func(*node) (stream, error)
	// hello is a small request. It precedes every other, to tell a rejected or idle connection from
	// one that breaks while the node serves it.
	hello   *request
	prepare func(*generator) // writes the fixtures that only this protocol has; may be nil
	// generate derives candidates for every request kind from the tables of the protocol.
	generate func(*generator) []*request
	// closesIdle means that the node may close a connection for another from a second after it was
	// opened, between requests or while it has only asked for public pages.
	closesIdle bool
	// set and get access a key of the bucket atomic. They are nil for the admin port.
	set func(key string, value []byte) *request
	get func(key string) *request
}

type stream interface {
	io.ReadWriteCloser
	SetDeadline(time.Time) error
}

func dialTCP(addr string) (stream, error) { return net.DialTimeout("tcp", addr, hangTimeout) }

// request is an encoded request, or a pipeline of them.
type request struct {
	kind  string
	parts [][]byte // large parts alias the shared payload
	words int      // the number of arguments or keys, if it can vary
	// read consumes the response without keeping it.
	read func(*bufio.Reader) (reply, error)
}

// errLastResponse accompanies a complete response after which the connection cannot be used.
var errLastResponse = errors.New("last response")

func (r *request) size() (size int) {
	for _, part := range r.parts {
		size += len(part)
	}
	return size
}

// add appends to the request. It copies only small parts.
func (r *request) add(parts ...[]byte) *request {
	const small = 4096
	for _, part := range parts {
		last := len(r.parts) - 1
		switch {
		case len(part) >= small:
			r.parts = append(r.parts, part[:len(part):len(part)])
		case last >= 0 && len(r.parts[last])+len(part) <= cap(r.parts[last]):
			r.parts[last] = append(r.parts[last], part...)
		default:
			r.parts = append(r.parts, append(make([]byte, 0, small), part...))
		}
	}
	return r
}

// outcome classifies the end of a request. In a pipeline, the highest one counts.
type outcome int

const (
	served       outcome = iota // includes "not found" and a condition that is not met
	invalid                     // an error that tells the client to change the request
	refused                     // the protocol's retryable error, or a full disk
	inDoubt                     // a timeout after which a write may have taken effect
	abandoned                   // the load ended while data was still flowing
	rejected                    // the connection was not accepted
	disconnected                // the connection broke during the request
	failed                      // an internal error, a malformed response or a hang
	outcomes
)

func (o outcome) String() string {
	return [...]string{"served", "invalid", "refused", "in doubt", "abandoned", "rejected", "disconnected",
		"failed"}[o]
}

type reply struct {
	outcome
	text  string // of an error
	bytes int    // the size of the response
	// wasSlow means that the node could rightly take the client for slow or idle, which on a busy
	// machine also happens to a fast client.
	wasSlow bool
}

func (r reply) err() error {
	if r.outcome == served {
		return nil
	}
	return fmt.Errorf("%v: %s", r.outcome, r.text)
}

func worse(a, b reply) reply {
	if b.outcome > a.outcome {
		return b
	}
	return a
}

// pace makes a client slow. It transfers burstBytes at full speed, then trickles for slowTime, and
// then completes the transfer.
type pace struct {
	isSlowSender, isSlowReader bool
	burstBytes                 int
}

const (
	slowTime     = 6 * time.Second // above budget.EvictAfter
	trickleBytes = 1024
	tricklePause = 250 * time.Millisecond
)

// throttle applies a pace to one direction of one request.
type throttle struct {
	isSlow     bool
	burstBytes int
	bytes      int       // transferred so far
	slowSince  time.Time // the end of the burst
}

// next returns how many of n bytes to transfer now.
func (t *throttle) next(n int) int {
	switch {
	case !t.isSlow:
		return n
	case t.bytes < t.burstBytes:
		return min(n, t.burstBytes-t.bytes)
	case t.slowSince.IsZero():
		t.slowSince = time.Now()
	case time.Since(t.slowSince) > slowTime:
		return n
	default:
		time.Sleep(tricklePause)
	}
	return min(n, trickleBytes)
}

// conn is the connection of one client. It reconnects when necessary.
type conn struct {
	protocol *protocol
	node     *node
	stream   stream
	reader   *bufio.Reader

	// abandon ends a request at its next sign of progress, so that a hang is still noticed.
	abandon <-chan struct{}

	connected time.Time
	reading   throttle
}

func (c *conn) close() {
	if c.stream != nil {
		_ = c.stream.Close()
		c.stream = nil
	}
}

// connect makes sure that the node serves the connection.
func (c *conn) connect() reply {
	if c.stream == nil {
		s, err := c.protocol.dial(c.node)
		if err != nil {
			return reply{outcome: rejected, text: err.Error()}
		}
		c.stream = s
		c.connected = time.Now()
		c.reader = bufio.NewReaderSize(c, 64<<10)
	}
	r := c.exchange(c.protocol.hello, pace{})
	if r.outcome != served {
		c.close()
	}
	if r.outcome == disconnected || r.outcome == refused {
		r.outcome = rejected
	}
	return r
}

// do sends one request at full speed.
func (c *conn) do(q *request) reply {
	if r := c.connect(); r.outcome != served {
		return r
	}
	return c.exchange(q, pace{})
}

// exchange sends q and reads its response. It does both at once, because a node may refuse a request
// without reading all of it.
func (c *conn) exchange(q *request, p pace) reply {
	began := time.Now()
	s := c.stream
	_ = s.SetDeadline(began.Add(hangTimeout))
	c.reading = throttle{isSlow: p.isSlowReader, burstBytes: p.burstBytes}
	sent := make(chan error, 1)
	go func() { sent <- c.send(s, q, throttle{isSlow: p.isSlowSender, burstBytes: p.burstBytes}) }()
	isDone := make(chan struct{})
	defer close(isDone)
	go func() {
		select {
		case <-c.node.Exited: // QUIC would notice only after its idle timeout
			_ = s.Close()
		case <-isDone:
		}
	}()
	r, err := q.read(c.reader)
	switch {
	case errors.Is(err, os.ErrDeadlineExceeded):
		r = reply{outcome: failed, text: "no progress for " + hangTimeout.String()}
	case err != nil && isClosed(c.abandon):
		r = reply{outcome: abandoned}
	case err != nil && err != errLastResponse && r.outcome == served:
		r = reply{outcome: disconnected, text: err.Error()}
		if c.reading.bytes > 0 {
			r.text += ", in the middle of the response"
		}
	}
	r.bytes = c.reading.bytes
	isTransfer := r.bytes > 0 || q.size() >= largeBytes
	r.wasSlow = isTransfer && time.Since(began) >= budget.EvictAfter ||
		c.protocol.closesIdle && r.bytes == 0 && time.Since(c.connected) >= time.Second
	if err != nil || r.outcome >= rejected {
		c.close()
	}
	select {
	case err = <-sent:
	case <-time.After(time.Second): // the node responded early, and the rest is not worth sending
		c.close()
		err = <-sent
	}
	if err != nil {
		c.close()
	}
	return r
}

func (c *conn) send(s stream, q *request, t throttle) error {
	const chunkBytes = 128 << 10
	for _, part := range q.parts {
		for len(part) > 0 {
			n, err := s.Write(part[:t.next(min(len(part), chunkBytes))])
			if err != nil {
				return err
			}
			t.bytes += n
			part = part[n:]
			c.progress(s)
		}
	}
	return nil
}

// Read implements io.Reader for c.reader.
func (c *conn) Read(p []byte) (int, error) {
	n, err := c.stream.Read(p[:c.reading.next(len(p))])
	c.reading.bytes += n
	c.progress(c.stream)
	return n, err
}

func (c *conn) progress(s stream) {
	_ = s.SetDeadline(time.Now().Add(hangTimeout))
	if isClosed(c.abandon) {
		_ = s.Close()
	}
}
