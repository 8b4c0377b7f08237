package memcached

import (
	"errors"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/budget"
)

// session is the state of one connection. It implements frontend.Protocol, which describes the
// exported methods: the embedded Pipeline calls them to parse the commands that have arrived, and
// to execute them. Commands on keys run in batches (batch.go). All others are server commands,
// which have request.server set and run one at a time.
type session struct {
	frontend.Pipeline[request]
	server   *Server
	in       *reader
	caller   frontend.Caller
	hasBegun bool // a command with keys has been parsed while the client had access
	usesNoop bool // the client has sent a no-op, which is how it waits for quiet commands
	// hasQuietLoad means that the last commands have had quiet writes, and no certain reply.
	hasQuietLoad bool
	// shortage is a command that has lacked memory, and whose rest is being discarded. Its error
	// waits for that, so that the input which the client has sent behind it can be told from a
	// retry.
	shortage *request
	// batch is the current batch. Between batches it keeps only its buffers, and the unsent replies
	// in out.
	batch batch
}

// forget drops the commands that have been executed, which refer to the input buffer.
func (s *session) forget() {
	clear(s.Requests)
	s.Requests = s.Requests[:0]
	if cap(s.Requests) > 2*frontend.MaxPipeline {
		s.Requests = nil
	}
	s.in.forget()
}

// Shrink implements tcp.Session.
func (s *session) Shrink() {
	s.Pipeline.Shrink()
	s.in.Shrink()
	s.in.words = tcp.KeepSmall(s.in.words)
	s.batch.results = tcp.KeepSmall(s.batch.results)
	s.batch.keyBuf = tcp.KeepSmall(s.batch.keyBuf)
}

func (s *session) Input() *tcp.Buffer { return &s.in.Buffer }

// Gather reads until at least one command is complete, and parses the input into Requests.
func (s *session) Gather() error {
	for s.forget(); ; {
		err := s.take()
		if err != errMore {
			return err
		}
		if len(s.Requests) > 0 {
			return nil
		}

		s.in.Trim()
		if err = s.Await(s.in.isPartial(), s.in.IsAuthenticated); err == nil {
			err = s.in.fill()
		}
		if err != nil {
			return err
		}
	}
}

// TryServe implements tcp.Shared.
func (s *session) TryServe() tcp.Next {
	s.forget()
	s.ReadErr = s.in.fill()
	if s.ReadErr == tcp.ErrIdle {
		return tcp.Replied
	}

	// Read on while the last read has filled the buffer (IsFull), because more input may be
	// waiting. An error can be dropped, because the next fill repeats it.
	for s.ReadErr == nil && s.in.IsFull() && s.in.fill() == nil {
	}
	if s.ReadErr == nil {
		s.ReadErr = s.take()
	}
	if s.ReadErr == errMore {
		s.ReadErr = nil
	}
	if s.in.isPartial() {
		return tcp.Dedicated
	}
	// On a standalone node, which has native transactions, Dispatch returns the result of this
	// function. Dedicated gives the connection its own goroutine, which is faster for this
	// protocol; see New. On a cluster member, Dispatch starts the plain commands itself.
	return s.Dispatch(func() tcp.Next { return tcp.Dedicated })
}

// requestBytes is the memory of a request and its result.
const requestBytes = 256

// take appends the commands that have arrived to Requests. It returns errMore when it has taken all
// complete commands. It returns nil if it stops earlier, so that the parsed commands are executed
// first. It does so when they are many, or have many words (in.isFull, which is unrelated to the
// buffer's IsFull).
func (s *session) take() error {
	defer s.noteExpectedReplies()
	s.in.IsAuthenticated = s.caller.IsAuthenticated()
	maxRequests := max(min(frontend.MaxPipeline, s.FreeBytes/requestBytes), s.in.BulkCommands())
	for len(s.Requests) < maxRequests && !s.in.isFull() {
		if s.shortage != nil {
			if err := s.in.discard(); err != nil {
				return err
			}
			s.Requests = append(s.Requests, *s.shortage)
			s.shortage = nil
			s.Arrived()
		}

		s.Requests = append(s.Requests, request{})
		q := &s.Requests[len(s.Requests)-1]
		err := s.in.next(q)
		_, isRefused := err.(replyError)
		// A command that is refused keeps its place in the pipeline, as a server command that sends
		// the error. For a set whose value may be too large, see largeset.go.
		switch {
		case isLargeSet(q, err):
			q.server = largeSetCommand
		case errors.Is(err, budget.ErrExhausted) && s.in.IsAuthenticated:
			q.server, q.keys, q.words, q.value = refused(err), nil, nil, nil
			s.shortage = new(*q)
			s.Requests = s.Requests[:len(s.Requests)-1]
			continue
		case isRefused, errors.Is(err, budget.ErrExhausted):
			q.server = refused(err)
			q.keys = nil
		case err != nil:
			*q = request{}
			s.Requests = s.Requests[:len(s.Requests)-1]
			return err
		}

		if s.in.IsAuthenticated {
			s.divertLogin(q)
		}

		s.Arrived()
		if !s.in.IsAuthenticated { // this command may authenticate, which changes the limits
			return nil
		}
	}

	return nil
}

// noteExpectedReplies tells the connection whether the client waits for a reply to Requests. Only
// such a client can time out, so only its writes may be refused after it has closed the connection;
// see package abandon.
func (s *session) noteExpectedReplies() {
	var expects, isReplyCertain, hasNoreply, hasUnawaited, endsLoad, hasAwaitedWrite bool
	for i := range s.Requests {
		q := &s.Requests[i]
		if q.server == noopCommand && !s.usesNoop {
			s.usesNoop = true
			q.endsQuietLoad = s.hasQuietLoad
		}
		// A quiet write has no reply if it succeeds, so its client waits only if it sends a no-op.
		isUnawaited := q.isQuiet && q.verb != verbGet && !s.usesNoop
		isAwaited := !q.isNoreply && !isUnawaited && q.server != quitCommand
		expects = expects || isAwaited
		isReplyCertain = isReplyCertain || isAwaited && !q.isQuiet // a quiet get may miss
		hasNoreply = hasNoreply || q.isNoreply
		hasUnawaited = hasUnawaited || isUnawaited
		endsLoad = endsLoad || q.endsQuietLoad
		hasAwaitedWrite = hasAwaitedWrite || !q.isQuiet && q.server == nil && q.writes()
	}

	s.hasQuietLoad = !isReplyCertain && (s.hasQuietLoad || hasUnawaited)
	switch {
	case !expects:
		s.Client.ExpectReplies(abandon.NoReplies)
	case hasNoreply, endsLoad && !hasAwaitedWrite:
		s.Client.ExpectReplies(abandon.SomeReplies)
	default:
		s.Client.ExpectReplies(abandon.AllReplies)
	}
}

// divertLogin is for a client that already has access. In the text protocol, a login has the form
// of a storage command (see isLogin in auth.go). divertLogin replaces such a command, so that its
// secret is not stored as a value.
func (s *session) divertLogin(q *request) {
	switch {
	case !s.isLogin(q):
		s.hasBegun = s.hasBegun || len(q.keys) > 0
	case s.hasBegun:
		q.server = lateLoginCommand
		q.keys = nil
	default:
		q.server = loginCommand
		q.keys = nil
	}
}

// refused returns a command that only replies with an error.
func refused(err error) *serverCommand {
	return &serverCommand{needs: frontend.User,
		do: func(s *session, _ *request) (*reply, error) {
			if errors.Is(err, budget.ErrExhausted) {
				s.NoteFailure(err)
			}
			return nil, err
		}}
}

func (s *session) ReportReadError(err error) {
	cause, hasReply := errors.AsType[fatalError](err)
	switch {
	case err == errOtherProtocol:
		// A client library would report only "server down".
		s.server.Warn("a client sent HTTP, TLS or another unsupported protocol to the memcached "+
			"port", "client", s.RemoteAddr().String())
	case s.IsTimeout(err):
		cause = errTimeout
		hasReply = true
	}
	if q, ok := s.in.unfinished(); hasReply && ok {
		s.batch.out = q.appendError(s.batch.out, cause.error)
	}
}

func (s *session) IsBatched(q *request) bool { return q.server == nil && s.in.IsAuthenticated }

func (s *session) ExecuteOne(q *request) {
	var r *reply
	var err error
	if !s.in.IsAuthenticated && q.need() != frontend.Nothing {
		r, err = logIn(s, q)
	} else if err = s.authorize(q); err == nil {
		r, err = q.server.do(s, q)
	}

	s.caller.CountDenied(err)
	s.audit(q, err)
	switch {
	case q.isNoreply:
		// Without a reply, only disconnecting can report that a valid command was not applied
		// (isLoss).
		hasFlushFailed := err != nil && q.server == flushCommand
		s.IsClosing = s.IsClosing || isLoss(err) || hasFlushFailed
	case err != nil:
		s.batch.out = q.appendError(s.batch.out, err)
	default:
		s.batch.out = q.appendReply(s.batch.out, r)
	}
}

func (s *session) IsPlain(q *request) bool { return q.isPlain() }

func (s *session) BeginBatch(reqs []request) frontend.Batch {
	s.batch.begin(reqs)
	s.batch.meter = memory.Meter{Reservation: s.Memory}
	return &s.batch
}

func (s *session) Deny(reqs []request, refusal error) error {
	s.batch.begin(reqs)
	s.batch.Fail(refusal)
	_, err := s.EndBatch()
	return err
}

// EndBatch returns the number of commands that the batch has completed. If it has processed only
// some keys of the next command, EndBatch removes those from the command. For a write it also sets
// hasWritten, so that a failure on the remaining keys is reported as partly applied.
func (s *session) EndBatch() (done int, err error) {
	b := &s.batch
	d := s.server
	d.stats.gets.Add(uint64(b.lookups))
	d.stats.hits.Add(uint64(b.hits))
	d.stats.commands.Add(uint64(b.done))
	done = b.done
	err = b.lost
	if b.doneKeys > 0 {
		q := &b.reqs[done]
		q.keys = q.keys[b.doneKeys:]
		q.hasWritten = q.writes()
	}
	b.end()
	return done, err
}
