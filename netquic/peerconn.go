package netquic

import (
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"

	"github.com/quic-go/quic-go"
)

// peerConn is an incoming connection from a peer. It passes the peer's messages to the PeerHandler,
// and sends nothing except the welcome frame.
type peerConn struct {
	// Immutable.
	p    *Peers
	qc   *quic.Conn
	name string

	// Safe for concurrent use.
	ended atomic.Int64 // number of streams that the peer has closed cleanly
}

// run accepts the peer's streams until the connection closes.
func (c *peerConn) run() {
	defer c.p.s.wg.Done()
	var wg sync.WaitGroup
	if err := c.welcome(); err == nil {
		wg.Go(c.readDatagrams)
		for n := 0; ; n++ {
			stream, err := c.qc.AcceptStream(context.Background())
			if err != nil {
				break
			}
			if n == peerStreams {
				c.close(ReasonMalformed, "too many streams")
				break
			}
			wg.Go(newPeerStream(c, stream).read)
		}
	}
	<-c.qc.Context().Done()
	wg.Wait()
	c.p.counters.closed.count(context.Cause(c.qc.Context()))
	c.p.removeConn(c)
}

// welcome notifies the peer that its connection has been admitted.
func (c *peerConn) welcome() error {
	stream, err := c.qc.OpenUniStream()
	if err == nil {
		if _, err = stream.Write(appendMessage(nil, kindWelcome, nil)); err == nil {
			return stream.Close()
		}
	}
	c.close(ReasonMalformed, "cannot open a stream for the welcome frame")
	return err
}

func (c *peerConn) close(reason Reason, detail string) {
	if detail == "" {
		detail = reason.String()
	}
	c.qc.CloseWithError(quic.ApplicationErrorCode(reason), detail)
}

// fail closes the connection if err is a *FrameError.
func (c *peerConn) fail(err error) {
	if fe, ok := errors.AsType[*FrameError](err); ok {
		c.close(fe.Reason, fe.Detail)
	}
}

// readDatagrams receives datagrams, each of which must be exactly one frame.
func (c *peerConn) readDatagrams() {
	for {
		b, err := c.qc.ReceiveDatagram(context.Background()) // fails when the connection closes
		if err != nil {
			return
		}
		c.p.counters.bytesIn.Add(uint64(len(b)))
		f, n, _, err := parseFrame(b, peerSide, c.p.s.o.MaxFrameBytes)
		if err == nil && (n == 0 || n != len(b)) {
			err = &FrameError{ReasonMalformed, "datagram is not exactly one frame"}
		}
		if err != nil {
			c.fail(err)
			return
		}
		if f.probe {
			continue
		}
		c.p.counters.datagramsIn.Add(1)
		c.p.counters.received.Add(1)
		c.p.h.HandlePeer(c.name, [][]byte{f.body})
	}
}

// peerStream reads one long-lived stream of peer messages. It is used by a single goroutine.
type peerStream struct {
	c     *peerConn
	in    *frameReader
	slow  frameTimer
	batch [][]byte // the messages of the read buffer
}

func newPeerStream(c *peerConn, stream *quic.Stream) *peerStream {
	l := &peerStream{c: c, in: newFrameReader(stream, peerSide, c.p.s.o.MaxFrameBytes)}
	l.slow.limit = c.p.s.o.FrameTimeout
	l.slow.timer = stoppedTimer(func() { c.close(ReasonSlowFrame, "") })
	return l
}

func (l *peerStream) read() {
	defer l.slow.timer.Stop()
	for {
		n, err := l.in.fill()
		if err == nil {
			l.c.p.counters.bytesIn.Add(uint64(n))
			err = l.deliver()
		}
		if err != nil {
			l.end(err)
			return
		}
	}
}

// deliver passes all complete messages in the read buffer to the handler.
func (l *peerStream) deliver() error {
	l.batch = l.batch[:0]
	var f frame
	var ok bool
	var err error
	for {
		if f, ok, err = l.in.next(); !ok || err != nil {
			break
		}
		l.slow.stop()
		if !f.probe {
			l.batch = append(l.batch, f.body)
		}
	}
	if len(l.batch) > 0 {
		l.c.p.h.HandlePeer(l.c.name, l.batch)
		l.c.p.noteResponses(l.c.name, l.batch)
		l.c.p.counters.received.Add(uint64(len(l.batch)))
		clear(l.batch) // it may be the last reference to a large buffer
	}
	if err == nil {
		l.slow.update(l.in.partial())
	}
	return err
}

// end handles the end of the stream. A peer that shuts down closes both of its streams. Once both
// have been read to the end, no message is outstanding and the connection is closed.
func (l *peerStream) end(err error) {
	switch {
	case !errors.Is(err, io.EOF):
		l.c.fail(err)
	case l.in.partial() > 0:
		l.c.close(ReasonTruncated, "")
	case l.c.ended.Add(1) == peerStreams:
		l.c.close(ReasonDone, "")
	}
}
