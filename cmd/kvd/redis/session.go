package redis

import (
	"errors"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvd/redis/resp"
)

// session is the state of one connection. Pipelined commands are executed in batches.
type session struct {
	resp.Writer
	*tcp.Conn
	server          *Server
	in              *resp.Reader
	name            []byte // set by CLIENT SETNAME
	isAuthenticated bool   // all commands are allowed
	isClosing       bool   // close the connection after sending Out

	reqs          []request // parsed commands that await execution
	readErr       error     // the error that TryServe met after reqs, for Serve to handle
	dedicatedRuns int       // number of times that TryServe will still defer to Serve
	batch         batch     // the current batch, kept here to avoid an allocation
	keyBuf        []byte    // reused as call.keyBuf
	multi         multi
	stall         frontend.Stall
}

const (
	storeTimeout = 10 * time.Second
	// maxPipeline is the maximum number of commands that are parsed before they are executed.
	maxPipeline = 256
)

// limits apply to each command of an authenticated client. They allow a value of 8 MiB.
var limits = resp.Limits{Args: 128 << 10, ArgBytes: 8 << 20, Bytes: 16 << 20}

// Serve implements tcp.Session. It first executes the commands that TryServe has left in reqs.
func (s *session) Serve() (isIdle bool) {
	for err := s.readErr; ; err = s.gather() {
		if err == tcp.ErrIdle {
			return true
		}
		s.executeAll()
		if err != nil {
			s.closeWithError(err)
		}
		if s.flush() != nil || s.isClosing {
			return false
		}
	}
}

func (s *session) End() { s.in.Release() }

// gather parses the commands that have arrived into reqs, waiting for at least one.
func (s *session) gather() error {
	for {
		if err := s.take(); err != resp.ErrMore {
			return err
		}
		if err := s.fill(); err != nil {
			return err
		}
	}
}

// take parses the buffered commands into reqs. If there are none, it returns resp.ErrMore.
func (s *session) take() error {
	clear(s.reqs) // drop references to the input buffer
	s.reqs = s.reqs[:0]
	for len(s.reqs) < maxPipeline {
		args, err := s.in.Next()
		if limit, ok := err.(*resp.LimitError); ok {
			s.Arrived()
			s.reqs = append(s.reqs, request{command: refused(refuse("ERR %v", limit))})
			continue
		}
		switch {
		case err == resp.ErrMore && len(s.reqs) > 0:
			return nil
		case err != nil:
			return err
		case len(args) == 0:
			continue
		}
		r := request{args: args}
		s.Arrived()
		if r.command, err = find(args); err != nil {
			r.command = refused(err)
		}
		s.reqs = append(s.reqs, r)
		if !s.isAuthenticated { // this command may authenticate, which changes the limits
			return nil
		}
	}
	return nil
}

// refused returns a command that only replies with an error.
func refused(err error) *command {
	return &command{do: func(*session, request) error { return err }}
}

// fill reads more input. A client may be idle indefinitely between commands, but not within one.
func (s *session) fill() error {
	if err := s.Await(s.in.Pending(), s.isAuthenticated); err != nil {
		return err
	}
	return s.in.Fill()
}

// closeWithError ends the session. It replies with the cause if the client can act on it.
func (s *session) closeWithError(err error) {
	s.isClosing = true
	if e, ok := errors.AsType[*resp.ProtocolError](err); ok {
		s.Error("ERR " + e.Error())
	}
	if err == tcp.ErrNoMemory {
		s.Error(formatError(errNoMemory))
	}
	if s.IsTimeout(err) {
		s.Error("ERR timed out reading the command")
	}
}

// executeAll executes the commands in reqs.
func (s *session) executeAll() {
	defer s.stall.Reset()
	for i := 0; i < len(s.reqs) && !s.isClosing; {
		r := s.reqs[i]
		if r.on == nil || s.multi.isOpen || !s.isAuthenticated {
			s.executeOne(r)
			i++
		} else {
			end := i + 1
			for end < len(s.reqs) && s.reqs[end].on != nil {
				end++
			}
			s.batch = batch{reqs: s.reqs[i:end], w: &s.Writer, prefix: s.server.prefix}
			s.run(&s.batch)
			i += s.batch.done
			s.batch = batch{} // do not retain values while the client is idle
		}
		if len(s.Out) > tcp.MaxReusedBytes && s.flush() != nil {
			s.isClosing = true
		}
	}
}

// run executes at least one request of b.
func (s *session) run(b *batch) {
	start := len(s.Out)
	b.call.keyBuf = s.keyBuf
	err := error(errStalled)
	s.stall.Run(func() bool {
		err = s.server.executor.run(s.server.Context, b)
		return b.hasStoreFailed || isStoreFailure(err)
	})
	s.finish(b, start, err)
}

// finish completes a batch whose replies begin at Out[start].
func (s *session) finish(b *batch, start int, err error) {
	if err != nil {
		b.fail(start, err)
	}
	if s.keyBuf = b.call.keyBuf; cap(s.keyBuf) > tcp.MaxReusedBytes {
		s.keyBuf = nil
	}
	if !s.ReserveReply(s.Out) && !b.writes() {
		b.fail(start, errNoMemory)
	}
	s.server.commands.Add(uint64(b.done))
}

// executeOne executes a command that does not run in a batch, or queues a command after MULTI.
func (s *session) executeOne(r request) {
	start := len(s.Out)
	s.server.commands.Add(1)
	var err error
	switch {
	case !s.isAuthenticated && r.flags&open == 0:
		err = errNoAuth
	case s.multi.isOpen && r.flags&unqueued == 0:
		err = s.queue(r)
	default:
		err = r.do(s, r)
	}
	if s.Full {
		s.Full, err = false, errTooLarge
	}
	if err != nil {
		s.Out = s.Out[:start]
		s.Error(formatError(err))
	}
}

// flush sends the replies.
func (s *session) flush() (err error) {
	s.AllowQueue(s.isAuthenticated)
	s.Out, err = s.Send(s.Out)
	return err
}
