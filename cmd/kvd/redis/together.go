package redis

import (
	"errors"
	"slices"

	"kvd/cmd/kvd/door"
	"kvd/cmd/kvd/door/tcp"
	"kvd/cmd/kvd/redis/resp"
	"kvd/lsm/kv"
	"kvd/replication"
)

// At a node by itself most commands take microseconds, so connections share a goroutine. A command
// that would hold up the others is done again by a goroutine of its connection. So is one with a
// fault, which ends its own connection there.

// Try answers reads of what is in memory and durable.
func (s *session) Try() tcp.Next {
	if s.readErr = s.in.Fill(); s.readErr == tcp.ErrIdle {
		return tcp.Answered
	}
	for s.readErr == nil && s.in.IsFull() && s.in.Fill() == nil {
	} // an error comes again at the next Fill
	if s.readErr == nil {
		s.readErr = s.take()
	}
	if s.readErr == resp.ErrMore {
		s.readErr = nil
		return tcp.Apart
	}
	kind := s.kind()
	if s.dedicatedRuns > 0 {
		s.dedicatedRuns--
		return tcp.Apart
	}
	if s.readErr != nil || s.in.Pending() || s.multi.isOpen || kind == tcp.Apart {
		return tcp.Apart
	}
	s.batch = batch{reqs: s.reqs, w: &s.Writer, prefix: s.door.prefix}
	if kind == tcp.Joins || !s.tryNonBlocking() {
		return tcp.Joins
	}
	s.finishShared(nil)
	return tcp.Answered
}

// kind is how the commands that have arrived can be done. A read of one key with a fixed number of
// arguments is short: it goes through the value once. Other reads may take any time, and nobody who
// reads several keys should wait for writes.
func (s *session) kind() tcp.Next {
	kind := tcp.Answered
	for _, r := range s.reqs {
		switch {
		case r.on == nil:
			return tcp.Apart
		case r.flags&writes != 0:
			kind = tcp.Joins
		case r.keys != one || r.arity < 0:
			return tcp.Apart
		}
	}
	return kind
}

func (s *session) tryNonBlocking() (isDone bool) {
	defer func() { isDone = recover() == nil && isDone }()
	return s.door.o.Node.Glance(s.work)
}

// work does the commands in a turn, from the first on.
func (s *session) work(t *replication.Turn) {
	s.Out, s.Full = s.Out[:0], false
	s.batch.call.keyBuf = s.keyBuf
	_ = s.batch.work(t)
}

// maxDedicatedRuns is how often a client has a goroutine after it has sent what takes long. It is likely
// to send more of that, and to find out that a value is large takes a moment of all others.
const maxDedicatedRuns = 16

// finishShared ends a turn for others, too. What it has not done is left to Serve. So is everything after
// an error, which may be about the command of somebody else, unless a write is in doubt.
func (s *session) finishShared(err error) {
	if err != nil && !(errors.Is(err, kv.ErrInDoubt) && s.batch.writes() && s.batch.done > 0) {
		s.Out, s.Full, s.batch = s.Out[:0], false, batch{}
		return
	}
	if s.batch.done < len(s.reqs) {
		s.dedicatedRuns = maxDedicatedRuns
	}
	s.finish(&s.batch, 0, err)
	s.reqs = slices.Delete(s.reqs, 0, s.batch.done)
	s.batch = batch{}
}

// Flush reports whether all that has arrived is answered.
func (s *session) Flush() bool { return s.flush() == nil && len(s.reqs) == 0 }

var errFault = errors.New("internal error while executing a command")

// maxSharedBytes are read or written in one turn for several clients. It is synced before the next.
const maxSharedBytes = 8 << 20

// executeShared does what the first of several clients have sent as one batch, and returns how many.
func (d *Door) executeShared(all []tcp.Session) int {
	done := len(all)
	ctx := door.Within(d.Life, storeTimeout)
	err := d.o.Node.Share(ctx, func(t *replication.Turn) (_ int, err error) {
		defer func() {
			if recover() != nil {
				err = errFault
			}
		}()
		for done = 0; done < len(all) && t.Bytes() < maxSharedBytes; done++ {
			all[done].(*session).work(t)
		}
		return done, nil
	})
	if err == errFault {
		done = len(all)
	}
	for _, s := range all[:done] {
		s.(*session).finishShared(err)
	}
	return done
}
