package netquic

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"net"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go"
)

// This file contains regression tests.

// failingStream fails its first Write once fail is closed.
type failingStream struct{ entered, fail chan struct{} }

func (f *failingStream) Write([]byte) (int, error) {
	close(f.entered)
	<-f.fail
	return 0, io.ErrClosedPipe
}

func (f *failingStream) Close() error { return nil }

func TestCallsFailAfterWriterAbortsStream(t *testing.T) {
	s := &session{}
	f := &failingStream{make(chan struct{}), make(chan struct{})}
	l := &clientStream{session: s, out: newGroupWriter(f, &s.inFlight)}
	l.slots.Store(new([]*callSlot))
	ran := make(chan error, 1)
	go func() { ran <- l.out.run() }()
	deadline := time.Now().Add(time.Minute)
	given, err := l.enqueue(t.Context(), deadline, 0, []byte("x"), nil, untilDeadline)
	if err != nil {
		t.Fatal(err)
	}
	<-f.entered
	queued, err := l.enqueue(t.Context(), deadline, 0, []byte("y"), nil, untilDeadline)
	if err != nil {
		t.Fatal(err)
	}
	close(f.fail)
	if err := <-ran; err != io.ErrClosedPipe {
		t.Fatal(err)
	}
	l.fail(io.ErrClosedPipe, false)
	l.fail(io.ErrClosedPipe, false) // the reader notices too
	if len(given.done) != 1 || len(queued.done) != 1 {
		t.Fatalf("woken: given %d, queued %d", len(given.done), len(queued.done))
	}
	if !given.inDoubt || given.retry {
		t.Error("a call given to the stream is not in doubt")
	}
	if queued.inDoubt || !queued.retry {
		t.Error("a call that was only queued is not sent again")
	}
}

// TestBusyClientIsNotASlowSender uses a client that always has an incomplete frame in transit, but
// completes each within 20 ms.
func TestBusyClientIsNotASlowSender(t *testing.T) {
	simulateRaw(t, Options{FrameTimeout: 250 * time.Millisecond},
		func(t *testing.T, open func() (*quic.Conn, *quic.Stream)) {
			qc, stream := open()
			go io.Copy(io.Discard, stream)
			f := appendRequest(nil, 1<<20, 5000, make([]byte, 100))
			half := len(f) / 2
			shifted := append(append([]byte(nil), f[half:]...), f[:half]...)
			stream.Write(f[:half])
			for begun := time.Now(); time.Since(begun) < 700*time.Millisecond; {
				if _, err := stream.Write(shifted); err != nil {
					t.Fatalf("after %v: %v", time.Since(begun), err)
				}
				time.Sleep(20 * time.Millisecond)
			}
			if got := closedWith(t, qc); got != ReasonSlowFrame {
				t.Errorf("a frame that stays incomplete: closed for %v", got)
			}
		})
}

// TestShutdownPutsNoCallOfAFreshConnectionInDoubt covers a call whose connection the server has not
// accepted yet when it begins to shut down.
func TestShutdownPutsNoCallOfAFreshConnectionInDoubt(t *testing.T) {
	o := Options{Identity: identity(t)}
	s, err := Listen("127.0.0.1:0", o)
	if err != nil {
		t.Fatal(err)
	}
	addr := s.Addr().String()
	c := dial(t, s, Options{})
	got := make(chan error, 1)
	go func() {
		_, err := c.Call(t.Context(), []byte("x"), nil)
		got <- err
	}()
	waitFor(t, s, func(m Metrics) bool { return m.Connections == 1 })
	s.draining.Store(true)
	served := make(chan error, 1)
	go func() { served <- s.Serve(context.Background(), echo{}) }()
	waitFor(t, s, func(m Metrics) bool { return m.Closed["unstarted"] == 1 })
	if err := errors.Join(s.Shutdown(t.Context()), <-served); err != nil {
		t.Error(err)
	}
	s, wait := start(t, addr, echo{}, o)
	if err := <-got; err != nil {
		t.Errorf("the call: %v", err)
	}
	if m := c.Metrics(); m.DialFailures == 0 {
		t.Errorf("%+v", m)
	}
	s.Shutdown(t.Context())
	wait()
}

// addressee records the connection ID in a client's last packet, by which the server identifies the
// connection.
type addressee struct {
	*net.UDPConn
	last atomic.Pointer[[]byte]
}

func (a *addressee) WriteMsgUDP(b, control []byte, to *net.UDPAddr) (int, int, error) {
	start := 1
	if b[0]&0x80 != 0 { // a long header: version and length come first
		start += 4 + 1
	}
	a.last.Store(new(bytes.Clone(b[start:][:connectionIDBytes])))
	return a.UDPConn.WriteMsgUDP(b, control, to)
}

// TestRestartPutsNoCallOfAFreshConnectionInDoubt covers a server that accepts a connection and
// exits without executing anything. The client learns of that only from the next server's stateless
// reset.
func TestRestartPutsNoCallOfAFreshConnectionInDoubt(t *testing.T) {
	o := Options{Identity: identity(t)}
	s, err := Listen("127.0.0.1:0", o)
	if err != nil {
		t.Fatal(err)
	}
	addr := s.Addr()
	udp, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	socket := &addressee{UDPConn: udp}
	c := dial(t, s, Options{socket: socket})
	got := make(chan error, 1)
	go func() {
		_, err := c.Call(t.Context(), []byte("x"), nil)
		got <- err
	}()
	qc, err := s.listener.Accept(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if _, err := qc.AcceptStream(t.Context()); err != nil { // the client has sent something
		t.Fatal(err)
	}
	crash(s)
	s, wait := start(t, addr.String(), echo{}, o)
	more := append([]byte{0x40}, *socket.last.Load()...)
	if _, err := udp.WriteTo(append(more, make([]byte, 42)...), addr); err != nil {
		t.Fatal(err)
	}
	if err := <-got; err != nil {
		t.Errorf("the call: %v", err)
	}
	s.Shutdown(t.Context())
	wait()
}

func TestShutdownTellsUnusedConnectionsThatNothingWasStarted(t *testing.T) {
	s, wait := start(t, "127.0.0.1:0", echo{}, Options{Identity: identity(t)})
	qc, err := rawDial(t, s, Protocol)
	if err != nil {
		t.Fatal(err)
	}
	waitFor(t, s, func(m Metrics) bool { return m.Accepted == 1 })
	if err := s.Shutdown(t.Context()); err != nil {
		t.Error(err)
	}
	wait()
	if got := closedWith(t, qc); got != ReasonUnstarted {
		t.Errorf("closed for %v", got)
	}
}

// TestUnreadResponsesAreBounded uses a client that requests many large responses, reads none, and
// then disconnects.
func TestUnreadResponsesAreBounded(t *testing.T) {
	const requested, limit = 300, 32
	var executed atomic.Int64
	page := make([]byte, 1<<20)
	taken := make(chan struct{}) // closed when all calls are: no response makes a later one too many
	h := handler(func(_ context.Context, req, dst []byte) ([]byte, error) {
		if string(req) == "small" {
			return dst, nil
		}
		executed.Add(1)
		<-taken
		return append(dst, page...), nil
	})
	s := serve(t, h, Options{MaxInFlightBytes: 16 << 20, FrameTimeout: time.Minute})
	conf := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{Protocol}}
	qc, err := quic.DialAddr(t.Context(), s.Addr().String(), conf, &quic.Config{
		InitialStreamReceiveWindow: 1 << 16, MaxStreamReceiveWindow: 1 << 16})
	if err != nil {
		t.Fatal(err)
	}
	stream, err := qc.OpenStream()
	if err != nil {
		t.Fatal(err)
	}
	var requests []byte
	for i := range requested { // behind many small responses to requests of another kind
		requests = appendRequest(requests, uint64(i), 60000, []byte("small"))
	}
	for i := range requested {
		requests = appendRequest(requests, uint64(i), 60000, []byte("page"))
	}
	if _, err := stream.Write(requests); err != nil {
		t.Fatal(err)
	}
	waitFor(t, s, func(m Metrics) bool { return m.Calls == 2*requested })
	close(taken)
	waitUntil(t, func() bool { return executed.Load() > 0 })
	for n := int64(-1); n != executed.Load(); time.Sleep(50 * time.Millisecond) {
		n = executed.Load()
	}
	if n := executed.Load(); n == 0 || n > limit {
		t.Errorf("%d calls executed that leave 1 MiB each, want at most %d", n, limit)
	}
	qc.CloseWithError(0, "")
	waitFor(t, s, func(m Metrics) bool { return m.InFlight == 0 })
	if n := executed.Load(); n > limit {
		t.Errorf("%d calls executed, though their client had gone", n)
	}
}

func TestConcurrentlyRecordedPinIsChecked(t *testing.T) {
	cert, err := x509.ParseCertificate(identity(t).cert.Load().Certificate[0])
	if err != nil {
		t.Fatal(err)
	}
	cs := tls.ConnectionState{PeerCertificates: []*x509.Certificate{cert}}
	v := &verifier{addr: "127.0.0.1:7", file: filepath.Join(t.TempDir(), "known")}
	if err := v.verify(cs); err != nil {
		t.Fatal(err)
	}
	if err := Remember(v.file, v.addr, Pin{1}); err != nil { // by another process
		t.Fatal(err)
	}
	var mismatch *PinMismatchError
	if err := v.remember(cs); !errors.As(err, &mismatch) || mismatch.Want != (Pin{1}) {
		t.Errorf("remembered: %v", err)
	}
}
