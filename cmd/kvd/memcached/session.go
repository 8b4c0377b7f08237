package memcached

import (
	"bytes"
	"crypto/sha256"
	"crypto/subtle"
	"errors"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
)

// session is the state of one connection. Pipelined commands are executed in batches.
type session struct {
	*tcp.Conn
	server    *Server
	in        *reader
	out       []byte // replies that have not been sent
	isClosing bool   // close the connection after sending out

	reqs   []request // parsed commands that await execution
	keyBuf []byte    // reused as call.keyBuf
	stall  frontend.Stall
}

// maxPipeline is the maximum number of commands that are parsed before they are executed.
const maxPipeline = 256

func (s *session) Serve() (isIdle bool) {
	for !s.isClosing {
		err := s.gather()
		s.executeAll()
		if err != nil {
			s.closeWithError(err)
		}
		if s.flush() != nil {
			return false
		}
	}
	return false
}

func (s *session) End() { s.in.Release() }

// gather parses the commands that have arrived into reqs, waiting for at least one.
func (s *session) gather() error {
	clear(s.reqs) // drop references to the input buffer
	s.reqs = s.reqs[:0]
	s.in.forget()
	for len(s.reqs) < maxPipeline && !s.in.isFull() {
		q, err := s.in.next()
		_, isRefused := errors.AsType[replyError](err)
		switch {
		case err == errMore && len(s.reqs) > 0:
			return nil
		case err == errMore:
			if err = s.Await(s.in.isPartial(), s.in.isAuthenticated); err == nil {
				err = s.in.fill()
			}
			if err != nil {
				return err
			}
			continue
		case isLargeSet(&q, err):
			q.command = &command{do: setLarge}
		case isRefused:
			q.command = &command{do: func(*session, *request) (string, error) { return "", err }}
		case err != nil:
			return err
		}
		s.Arrived()
		s.reqs = append(s.reqs, q)
		if !s.in.isAuthenticated { // this command may authenticate, which changes the limits
			return nil
		}
	}
	return nil
}

// closeWithError ends the session. It replies with the cause if the client can act on it.
func (s *session) closeWithError(err error) {
	s.isClosing = true
	cause, hasReply := errors.AsType[fatalError](err)
	switch {
	case err == errBinary:
		s.out = refuseBinary(s.out, s.in.Buf[s.in.From:])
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

func (s *session) reply(line string) { s.out = append(append(s.out, line...), '\r', '\n') }

// executeAll executes the commands in reqs.
func (s *session) executeAll() {
	defer s.stall.Reset()
	for i := 0; i < len(s.reqs) && !s.isClosing; {
		end := i
		for s.in.isAuthenticated && end < len(s.reqs) && s.reqs[end].on != nil {
			end++
		}
		if end == i {
			s.executeOne(&s.reqs[i])
			i++
			continue
		}
		s.isClosing = s.run(s.reqs[i:end]) != nil || s.isClosing
		i = end
	}
}

// executeOne executes a command that does not run in a batch.
func (s *session) executeOne(q *request) {
	do := q.do
	if !s.in.isAuthenticated && q.command != commands["quit"] {
		do = logIn
	}
	reply, err := do(s, q)
	switch {
	case q.isQuiet: // with noreply, a failure can only be reported by disconnecting
		s.isClosing = s.isClosing || isLoss(err) || err != nil && q.command == commands["flush_all"]
	case err != nil:
		s.reply(formatError(err))
	case reply != "":
		s.reply(reply)
	}
}

// run executes key commands, and flushes whenever the replies exceed tcp.MaxReusedBytes. It returns
// the error of a failed noreply command or of a failed flush.
func (s *session) run(reqs []request) error {
	for len(reqs) > 0 {
		b := batch{reqs: reqs, start: len(s.out)}
		b.prefix, b.keyBuf, b.out = s.server.prefix, s.keyBuf, s.out
		isExecuted := false
		s.stall.Run(func() bool {
			s.server.run(&b)
			isExecuted = true
			return b.hasStoreFailed
		})
		if !isExecuted {
			b.fail(errStalled)
		}
		if !s.ReserveReply(b.out) && !b.writes() {
			b.fail(errNoReplyMemory)
		}
		s.out = b.out
		if s.keyBuf = b.keyBuf; cap(s.keyBuf) > tcp.MaxReusedBytes {
			s.keyBuf = nil
		}
		if b.lost != nil {
			return b.lost
		}
		if reqs = reqs[b.done:]; b.part > 0 {
			reqs[0].keys = reqs[0].keys[b.part:]
		}
		if len(s.out) > tcp.MaxReusedBytes {
			if err := s.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

// flush sends the replies. It ends the session if that fails.
func (s *session) flush() (err error) {
	s.AllowQueue(s.in.isAuthenticated)
	if s.out, err = s.Send(s.out); err != nil {
		s.isClosing = true
	}
	return err
}

// logIn authenticates a client if the server has a password. The first command must set any key to
// "default PASSWORD".
func logIn(s *session, q *request) (string, error) {
	if q.on == nil || !q.hasValue {
		return "", errNoAuth
	}
	user, password, _ := bytes.Cut(q.value, []byte(" "))
	want, got := sha256.Sum256([]byte(s.server.o.Password)), sha256.Sum256(password)
	if string(user) != "default" || subtle.ConstantTimeCompare(want[:], got[:]) != 1 {
		return "", errWrongPass
	}
	s.in.isAuthenticated = true
	return "STORED", nil
}
