package tcp

import (
	"errors"
	"io"
	"log/slog"
	"net"
	"os"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// talker handles each byte by reading it, and says how that ended.
type talker struct {
	*Conn
	ended chan error
}

func (*talker) Shrink() {}

func (k *talker) Serve() bool {
	_ = k.SetReadDeadline(time.Now().Add(10 * time.Millisecond))
	_, err := k.Read(make([]byte, 1))
	k.ended <- err
	_ = k.SetReadDeadline(time.Time{})
	if _, err = k.Read(make([]byte, 1)); err != nil {
		k.ended <- err
		return false
	}
	_ = k.SetWriteDeadline(time.Now().Add(10 * time.Millisecond))
	_, err = k.Write([]byte(strings.Repeat("much", 8<<20)))
	k.ended <- err
	return false
}

func (k *talker) End()           {}
func (k *talker) TryServe() Next { return Dedicated }
func (k *talker) Flush() bool    { return false }

// connected returns a client connection to a server that creates its sessions with open.
func connected(t *testing.T, open func(*Conn) Session) net.Conn {
	t.Helper()
	s := New(Options{Protocol: "test", Logger: slog.New(slog.DiscardHandler), Open: open,
		ExecuteGroup: func(all []Session) int { return len(all) }})
	if err := s.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	s.Start()
	t.Cleanup(s.Close)
	c, err := net.Dial("tcp", s.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	return c
}

// TestSocketDeadlines checks that the sockets of an event loop honor deadlines like those of
// package net.
func TestSocketDeadlines(t *testing.T) {
	ended := make(chan error)
	c := connected(t, func(c *Conn) Session { return &talker{c, ended} })
	if err := <-ended; !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a client that is silent: %v", err)
	}
	if _, err := c.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	if err := <-ended; !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("a client that takes no answers: %v", err)
	}
}

// busy is a client that always has something to do for 1 ms.
type busy struct {
	done atomic.Int64
}

func (*busy) Shrink() {}

func (b *busy) Serve() bool { return b.done.Load() == 0 } // after that only in the end
func (b *busy) End()        {}
func (b *busy) Flush() bool { return true }
func (b *busy) TryServe() Next {
	for began := time.Now(); time.Since(began) < time.Millisecond; {
	}
	b.done.Add(1)
	return Replied
}

// TestBusyLoopDoesNotStarveOtherReaders checks that a busy loop on a single processor does not make other
// sockets wait 10 ms for the runtime's monitor thread.
func TestBusyLoopDoesNotStarveOtherReaders(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	client := new(busy)
	c := connected(t, func(*Conn) Session { return client })
	if _, err := c.Write([]byte("x")); err != nil {
		t.Fatal(err)
	}
	other, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	go func() {
		if c, err := other.Accept(); err == nil {
			_, _ = io.Copy(c, c)
		}
	}()
	o, err := net.Dial("tcp", other.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer o.Close()
	for client.done.Load() == 0 {
		runtime.Gosched()
	}
	const times = 20
	before := client.done.Load()
	for range times {
		if _, err := o.Write([]byte("x")); err != nil {
			t.Fatal(err)
		}
		if _, err := o.Read(make([]byte, 1)); err != nil {
			t.Fatal(err)
		}
	}
	// Both sides read once.
	if turns := client.done.Load() - before; turns > 4*2*times {
		t.Errorf("others read %d times, and the busy client was served %d times meanwhile",
			2*times, turns)
	}
}
