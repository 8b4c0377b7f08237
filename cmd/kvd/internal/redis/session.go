package redis

import (
	"cmp"
	"errors"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/lsm/budget"
)

// session is the state of one connection. The embedded Pipeline runs the command loop, and calls
// the session through frontend.Protocol to parse and execute commands. That interface describes
// most of the exported methods. The Pipeline provides Requests, the parsed commands, and the Writer
// provides Out, the replies that have not been sent.
type session struct {
	resp.Writer
	frontend.Pipeline[request]
	server *Server
	in     *resp.Reader
	name   []byte // set by CLIENT SETNAME
	caller frontend.Caller
	db     frontend.Database // set by SELECT

	dedicatedRuns int    // remaining turns on a goroutine of its own; see maxDedicatedRuns
	batch         batch  // the current batch, kept here to avoid an allocation
	keyBuf        []byte // reused as call.keyBuf
	multi         multi  // the state of MULTI and WATCH; see cmd_multi.go

	meter memory.Meter // of the current batch or command
	kept  int          // the bytes that are reserved for multi
}

// limits apply to each command of an authenticated client. They allow a value of 8 MiB.
var limits = resp.Limits{Args: 128 << 10, ArgBytes: 8 << 20, Bytes: 16 << 20}

func (s *session) IsAuthenticated() bool { return s.caller.IsAuthenticated() }

func (s *session) Input() *tcp.Buffer { return &s.in.Buffer }

// Gather reads until at least one command is complete, and parses the input into Requests.
func (s *session) Gather() error {
	for {
		if err := s.take(); err != resp.ErrMore {
			return err
		}
		if err := s.fill(); err != nil {
			return err
		}
	}
}

// take parses the buffered commands into Requests. If there are none, it returns resp.ErrMore. It
// stops early once the parser holds many arguments, whose memory Trim releases after the commands
// have run. Arrived tells the connection (tcp.Conn) of each complete command.
func (s *session) take() error {
	clear(s.Requests) // drop references to the input buffer
	s.Requests = s.Requests[:0]
	if cap(s.Requests) > 2*frontend.MaxPipeline {
		s.Requests = nil
	}
	if s.in.HasManyArgs() || s.in.BulkCommands() > 0 {
		s.in.Trim()
	}

	isAuthenticated := s.IsAuthenticated()
	s.in.Limits = limits
	if !isAuthenticated {
		s.in.Limits = resp.BeforeAuth
	}

	maxRequests := max(frontend.MaxPipeline, s.in.BulkCommands())
	for len(s.Requests) < maxRequests && !s.in.HasManyArgs() {
		args, err := s.in.Next()
		if limit, ok := err.(*resp.LimitError); ok {
			s.Arrived()
			s.Requests = append(s.Requests, request{command: overLimit(limit)})
			continue
		}

		switch {
		case err == resp.ErrMore && len(s.Requests) > 0:
			return nil
		case err != nil:
			return err
		case len(args) == 0:
			continue
		}

		r := request{args: args}
		s.Arrived()
		r.command, err = find(args)
		if err == nil {
			r.qualify(s.database()) // replaces the keys with their stored names
		} else {
			r.command = refused(err)
		}

		s.Requests = append(s.Requests, r)
		// This command may change how the next one is parsed: its limits, or its database.
		if !isAuthenticated || s.mayChangeDatabase(&r) {
			return nil
		}
	}

	return nil
}

// overLimit returns the command that takes the place of one that the parser has discarded.
func overLimit(e *resp.LimitError) *command {
	err := refuse("ERR %v", e)
	if e.IsTemporary {
		err = refuse("%s %v", codeTryAgain, e)
	}
	switch {
	case strings.EqualFold(e.Name, "watch"):
		return refusedWatch(err)
	case e.IsTemporary:
		return &command{rule: anyUser, do: func(s *session, _ request) error {
			s.NoteFailure(budget.ErrExhausted)
			return err
		}}
	}
	return refused(err)
}

// refused returns a command that only replies with an error.
func refused(err error) *command {
	return &command{rule: anyUser, do: func(*session, request) error { return err }}
}

// Shrink implements tcp.Session.
func (s *session) Shrink() {
	s.Pipeline.Shrink()
	s.in.Shrink()
	s.keyBuf = tcp.KeepSmall(s.keyBuf)
}

// fill reads more input. A client may be idle indefinitely between commands, but not within one.
func (s *session) fill() error {
	s.in.Trim()
	if err := s.Await(s.in.Pending(), s.IsAuthenticated()); err != nil {
		return err
	}
	return s.in.Fill()
}

func (s *session) ReportReadError(err error) {
	if e, ok := errors.AsType[*resp.ProtocolError](err); ok {
		s.Error("ERR " + e.Error())
	}
	if s.IsTimeout(err) {
		s.Error("ERR timed out reading the command")
	}
}

// IsBatched is true outside MULTI for a command that runs in a transaction; see command.on.
func (s *session) IsBatched(r *request) bool { return r.on != nil && !s.multi.isOpen }

// noteFailure is NoteFailure for any error of a command outside a batch.
func (s *session) noteFailure(err error) {
	if isStoreFailure(err) {
		s.NoteFailure(err)
	}
}

func (s *session) Deny(_ []request, refusal error) error {
	s.server.commands.Add(1)
	s.Error(formatError(refusal))
	return nil
}

func (s *session) IsPlain(r *request) bool { return r.flags&plain != 0 }

func (s *session) BeginBatch(reqs []request) frontend.Batch {
	s.batch = s.newBatch(reqs)
	return &s.batch
}

func (s *session) EndBatch() (done int, err error) {
	if s.batch.parts != nil { // the commands were prepared, but not executed
		s.batch.discardReplies()
		s.batch.releaseParts()
	}
	s.release(&s.batch)
	done = s.batch.done
	s.batch = batch{} // do not retain values while the client is idle
	return done, nil
}

// newBatch returns a batch whose replies follow those in Out.
func (s *session) newBatch(reqs []request) batch {
	var user frontend.Principal
	for i := range reqs {
		if reqs[i].prepare != nil {
			reqs[i].prepare(&reqs[i])
		}
		if reqs[i].flags&scripted != 0 {
			user = s.caller.Principal()
		}
	}
	s.meter = memory.Meter{Reservation: s.Pipeline.Memory}
	return batch{server: s.server, ctx: s.Context, reqs: reqs, w: &s.Writer, start: len(s.Out),
		meter: &s.meter, call: call{keyBuf: s.keyBuf, prefix: s.server.prefix, user: user}}
}

// run executes at least one request of b.
func (s *session) run(b *batch) {
	s.Run(b)
	s.release(b)
}

// release counts the commands of a finished batch, and keeps its key buffer unless that is large.
func (s *session) release(b *batch) {
	s.keyBuf = b.call.keyBuf
	if cap(s.keyBuf) > frontend.MaxKeptKeyBytes {
		s.keyBuf = nil
	}
	s.server.commands.Add(uint64(b.done))
	s.server.addLookups(&b.call)
}

// ExecuteOne executes a command that does not run in a batch, or queues a command after MULTI.
func (s *session) ExecuteOne(r *request) {
	s.executeOne(r)
	s.releaseKept()
}

func (s *session) executeOne(r *request) {
	start := len(s.Out)
	s.server.commands.Add(1)
	s.meter = memory.Meter{Reservation: s.Pipeline.Memory}
	err := s.authorize(r)
	switch {
	case err != nil:
		s.NoteDenial(err)
		s.audit(r, err)
		err = s.multi.deny(r, err)
	case s.multi.isOpen && r.flags&unqueued == 0:
		err = s.queue(*r)
		s.multi.noteSelect(r)
	default:
		if err = r.checkPatterns(); err == nil {
			err = r.do(s, *r)
		}
		s.audit(r, err)
	}

	// Full means that the Writer has dropped a part of the reply, because it was too large or
	// memory was short. An error must then replace the reply.
	if s.Full {
		s.Full = false
		if s.meter.Err() != nil {
			s.server.o.Memory.CountRefusal()
		}
		err = cmp.Or(s.meter.Refusal(), error(errTooLarge))
	}

	if err != nil {
		s.Out = s.Out[:start]
		s.Error(formatError(err))
	}
}
