package memcached

import (
	"bytes"
	"crypto/sha256"
	"crypto/subtle"
	"errors"

	"kvd/cmd/kvd/door"
	"kvd/cmd/kvd/door/tcp"
)

// session is one connection. Its commands are done one after the other; those that have arrived
// together are done together.
type session struct {
	*tcp.Conn
	door   *Door
	in     *reader
	out    []byte // answers
	isOver bool   // after what is in out

	reqs  []request // that have arrived
	room  []byte    // for the keys of a batch
	stall door.Stall
}

// pipelineMost is how many commands are taken at once.
const pipelineMost = 256

func (s *session) Serve() (isIdle bool) {
	for !s.isOver {
		err := s.gather()
		s.answer()
		if err != nil {
			s.explain(err)
		}
		if s.flush() != nil {
			return false
		}
	}
	return false
}

func (s *session) End() { s.in.Release() }

// gather takes the commands that have arrived, and waits for the first.
func (s *session) gather() error {
	clear(s.reqs) // they hold what had arrived
	s.reqs = s.reqs[:0]
	s.in.forget()
	for len(s.reqs) < pipelineMost && !s.in.isFull() {
		q, err := s.in.next()
		_, isRefused := errors.AsType[refusal](err)
		switch {
		case err == errMore && len(s.reqs) > 0:
			return nil
		case err == errMore:
			if err = s.Await(s.in.isHalf(), s.in.isIn); err == nil {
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
		if !s.in.isIn { // what is possible next depends on this one
			return nil
		}
	}
	return nil
}

// explain ends the session, and says why if the client can do something about it.
func (s *session) explain(err error) {
	s.isOver = true
	why, isSaid := errors.AsType[lastWords](err)
	switch {
	case err == errBinary:
		s.out = refuseBinary(s.out, s.in.Buf[s.in.From:])
		s.logForeign(binaryProtocol)
	case err == errOther:
		s.logForeign(otherProtocol)
	case s.IsLate(err):
		why, isSaid = errLate, true
	case err == tcp.ErrNoRoom:
		why, isSaid = lastWords{errNoMemory}, true
	}
	if isSaid {
		s.say(why.Error())
	}
}

func (s *session) say(line string) { s.out = append(append(s.out, line...), '\r', '\n') }

// answer does the commands that were gathered.
func (s *session) answer() {
	defer s.stall.Reset()
	for i := 0; i < len(s.reqs) && !s.isOver; {
		end := i
		for s.in.isIn && end < len(s.reqs) && s.reqs[end].on != nil {
			end++
		}
		if end == i {
			s.one(&s.reqs[i])
			i++
			continue
		}
		s.isOver = s.run(s.reqs[i:end]) != nil || s.isOver
		i = end
	}
}

// one does a command that is about no key.
func (s *session) one(q *request) {
	do := q.do
	if !s.in.isIn && q.command != commands["quit"] {
		do = logIn
	}
	answer, err := do(s, q)
	switch {
	case q.isQuiet: // there is no other way to tell the client
		s.isOver = s.isOver || isLoss(err) || err != nil && q.command == commands["flush_all"]
	case err != nil:
		s.say(wordsOf(err))
	case answer != "":
		s.say(answer)
	}
}

// run does commands on keys, and sends answers when there are many. It returns why one of them
// failed whose client wants no answer, or why nobody takes answers any more.
func (s *session) run(reqs []request) error {
	for len(reqs) > 0 {
		b := batch{reqs: reqs, start: len(s.out)}
		b.prefix, b.room, b.out = s.door.prefix, s.room, s.out
		isExecuted := false
		s.stall.Run(func() bool {
			s.door.run(&b)
			isExecuted = true
			return b.hasStoreFailed
		})
		if !isExecuted {
			b.fail(errStalled)
		}
		if !s.TakeAnswer(b.out) && !b.writes() {
			b.fail(errNoRoom)
		}
		s.out = b.out
		if s.room = b.room; cap(s.room) > tcp.KeptBytes {
			s.room = nil
		}
		if b.lost != nil {
			return b.lost
		}
		if reqs = reqs[b.done:]; b.part > 0 {
			reqs[0].keys = reqs[0].keys[b.part:]
		}
		if len(s.out) > tcp.KeptBytes {
			if err := s.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

// flush sends the answers. It ends the session if that fails.
func (s *session) flush() (err error) {
	s.AllowQueue(s.in.isIn)
	if s.out, err = s.Send(s.out); err != nil {
		s.isOver = true
	}
	return err
}

// logIn is what a client has to do first if there is a password: to set any key to "default", a
// space and the password.
func logIn(s *session, q *request) (string, error) {
	if q.on == nil || !q.hasValue {
		return "", errNotIn
	}
	user, password, _ := bytes.Cut(q.value, []byte(" "))
	want, got := sha256.Sum256([]byte(s.door.o.Password)), sha256.Sum256(password)
	if string(user) != "default" || subtle.ConstantTimeCompare(want[:], got[:]) != 1 {
		return "", errWrongPass
	}
	s.in.isIn = true
	return "STORED", nil
}
