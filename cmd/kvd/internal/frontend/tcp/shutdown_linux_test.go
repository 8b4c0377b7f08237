package tcp

import (
	"io"
	"log/slog"
	"net"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// repeater replies to each byte with replyBytes.
type repeater struct {
	*Conn
	replyBytes int
	replied    chan struct{}
}

func (repeater) Shrink()        {}
func (repeater) TryServe() Next { return Dedicated }
func (repeater) Flush() bool    { return true }

func (r repeater) Serve() bool {
	for {
		if _, err := (input{r.Conn}).Read(make([]byte, 1)); err != nil {
			return false
		}
		_, _ = r.Send(make([]byte, r.replyBytes))
		r.replied <- struct{}{}
		if err := r.Await(false, true); err != nil {
			return err == ErrIdle
		}
	}
}

// eachKindOfConnection runs test with a client that has not read the reply to its only command.
func eachKindOfConnection(t *testing.T, replyBytes int, test func(*testing.T, *Server, net.Conn)) {
	testform.Slow(t)
	t.Parallel()
	for name, submit := range map[string]func(){"event loop": func() {}, "goroutine": nil} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			replied := make(chan struct{}, 1)
			s := New(Options{Logger: slog.New(slog.DiscardHandler), Submit: submit,
				Open: func(c *Conn) Session { return repeater{c, replyBytes, replied} }})
			if err := s.Listen("127.0.0.1:0"); err != nil {
				t.Fatal(err)
			}
			s.Start()
			defer s.Close()
			client, err := net.Dial("tcp", s.Addr().String())
			if err != nil {
				t.Fatal(err)
			}
			defer client.Close()
			if _, err := client.Write([]byte("x")); err != nil {
				t.Fatal(err)
			}
			<-replied
			test(t, s, client)
		})
	}
}

// A reset fails the client's next write, and discards the replies that have not been sent yet.
func TestShutdownDeliversRepliesToAClientThatStillSends(t *testing.T) {
	const replyBytes = 1 << 20 // more than the client's receive window
	eachKindOfConnection(t, replyBytes, func(t *testing.T, s *Server, client net.Conn) {
		over := make(chan error)
		go func() { over <- s.Shutdown(t.Context()) }()
		for !s.isClosing.Load() {
			time.Sleep(time.Millisecond)
		}
		for range 3 {
			time.Sleep(20 * time.Millisecond)
			if _, err := client.Write([]byte("x")); err != nil {
				t.Error(err)
			}
		}
		if n, err := io.Copy(io.Discard, client); n < replyBytes || n%replyBytes != 0 || err != nil {
			t.Errorf("%d bytes of replies, then %v", n, err)
		}
		client.Close()
		if err := <-over; err != nil {
			t.Error(err)
		}
	})
}

func TestShutdownDoesNotWaitForAnIdleClient(t *testing.T) {
	eachKindOfConnection(t, 1, func(t *testing.T, s *Server, client net.Conn) {
		time.Sleep(quietTime + 100*time.Millisecond)
		over := make(chan error)
		go func() { over <- s.Shutdown(t.Context()) }()
		if n, err := io.Copy(io.Discard, client); n != 1 || err != nil {
			t.Errorf("%d bytes of replies, then %v", n, err)
		}
		// A lingering connection would accept this input for lingerTime.
		var err error
		writes := 0
		for ; err == nil; writes++ {
			_, err = client.Write([]byte("x"))
			time.Sleep(lingerTime / 100)
		}
		if err := <-over; err != nil || writes > 50 {
			t.Errorf("Shutdown returned %v, and the connection accepted %d writes", err, writes)
		}
	})
}
