package memcached

import (
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
)

// session is the state of one connection. It implements frontend.Protocol.
type session struct {
	frontend.Pipeline[request]
	server   *Server
	in       *reader
	caller   frontend.Caller
	hasBegun bool // a command has been parsed
	// batch is the current batch. Between batches it keeps only keyBuf, and the unsent replies in
	// out.
	batch batch
}

func (s *session) End() { s.in.Release() }

func (s *session) IsAuthenticated() bool { return s.caller.IsAuthenticated() }

func (s *session) Gather() error {
	clear(s.Requests) // drop references to the input buffer
	s.Requests = s.Requests[:0]
	s.in.forget()
	s.in.isAuthenticated = s.IsAuthenticated()
	for len(s.Requests) < frontend.MaxPipeline && !s.in.isFull() {
		q, err := s.in.next()
		_, isRefused := errors.AsType[replyError](err)
		switch {
		case err == errMore && len(s.Requests) > 0:
			return nil
		case err == errMore:
			if err = s.Await(s.in.isPartial(), s.in.isAuthenticated); err == nil {
				err = s.in.fill()
			}
			if err != nil {
				return err
			}
			s.in.isAuthenticated = s.IsAuthenticated()
			continue
		case isLargeSet(&q, err):
			q.command = &command{needs: frontend.Write, do: setLarge}
		case isRefused:
			q.command, q.keys = refused(err), nil
		case err != nil:
			return err
		}
		if !s.hasBegun && s.isLogin(&q) {
			s.in.isAuthenticated = false
		}
		s.hasBegun = true
		s.Arrived()
		s.Requests = append(s.Requests, q)
		if !s.in.isAuthenticated { // this command may authenticate, which changes the limits
			return nil
		}
	}
	return nil
}

// refused returns a command that only replies with an error.
func refused(err error) *command {
	return &command{needs: frontend.User,
		do: func(*session, *request) (string, error) { return "", err }}
}

func (s *session) ReportReadError(err error) {
	cause, hasReply := errors.AsType[fatalError](err)
	switch {
	case err == errBinary:
		s.batch.out = refuseBinary(s.batch.out, s.in.Buf[s.in.From:])
		s.logForeign(binaryProtocol)
	case err == errOther:
		s.logForeign(otherProtocol)
	case s.IsTimeout(err):
		cause, hasReply = errTimeout, true
	case err == tcp.ErrNoMemory:
		cause, hasReply = fatalError{errNoMemory}, true
	}
	if hasReply {
		s.reply(cause.Error())
	}
}

func (s *session) reply(line string) { _ = s.batch.reply(line) }

func (s *session) IsBatched(q *request) bool { return q.on != nil && s.in.isAuthenticated }

func (s *session) ExecuteOne(q *request) {
	var reply string
	var err error
	if !s.in.isAuthenticated && q.needs != frontend.Nothing {
		reply, err = logIn(s, q)
	} else if err = s.authorize(q); err == nil {
		reply, err = q.do(s, q)
	}
	s.caller.CountDenied(err)
	s.audit(q, err)
	switch {
	case q.isQuiet: // with noreply, a failure can only be reported by disconnecting
		s.IsClosing = s.IsClosing || isLoss(err) || err != nil && q.command == commands["flush_all"]
	case err != nil:
		s.reply(formatError(err))
	case reply != "":
		s.reply(reply)
	}
}

// ExecuteBatch removes the keys that it has processed from a command that is not complete. It
// returns the error of a failed noreply command.
func (s *session) ExecuteBatch(reqs []request) (done int, err error) { return s.execute(reqs, nil) }

func (s *session) Deny(reqs []request, refusal error) error {
	_, err := s.execute(reqs, refusal)
	return err
}

// execute runs a batch, or fails its first command if there is a refusal.
func (s *session) execute(reqs []request, refusal error) (done int, err error) {
	b, d := &s.batch, s.server
	b.server, b.prefix, b.reqs, b.start = d, d.prefix, reqs, len(b.out)
	if refusal == nil {
		s.Run(b)
	} else {
		b.Fail(refusal)
	}
	d.stats.gets.Add(uint64(b.lookups))
	d.stats.hits.Add(uint64(b.hits))
	d.stats.commands.Add(uint64(b.done))
	if done, err = b.done, b.lost; b.part > 0 {
		reqs[done].keys = reqs[done].keys[b.part:]
	}
	if cap(b.keyBuf) > tcp.MaxReusedBytes {
		b.keyBuf = nil
	}
	*b = batch{call: call{out: b.out, keyBuf: b.keyBuf}} // do not retain values while idle
	return done, err
}
