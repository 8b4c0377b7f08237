package redis

import (
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvd/redis/resp"
	"kvd/lsm/kv"
	"kvd/replication"
)

// On a standalone node most commands take microseconds, so connections share an event loop. A
// command that would delay other connections is executed again on its connection's own goroutine.
// So is a command that panics, which then closes only its own connection.

// TryServe implements tcp.Shared. It serves reads whose data is in memory and durable.
func (s *session) TryServe() tcp.Next {
	if s.readErr = s.in.Fill(); s.readErr == tcp.ErrIdle {
		return tcp.Replied
	}
	for s.readErr == nil && s.in.IsFull() && s.in.Fill() == nil {
	} // the next Fill returns any error again
	if s.readErr == nil {
		s.readErr = s.take()
	}
	if s.readErr == resp.ErrMore {
		s.readErr = nil
		return tcp.Dedicated
	}
	kind := s.kind()
	if s.dedicatedRuns > 0 {
		s.dedicatedRuns--
		return tcp.Dedicated
	}
	if s.readErr != nil || s.in.Pending() || s.multi.isOpen || kind == tcp.Dedicated {
		return tcp.Dedicated
	}
	s.batch = batch{reqs: s.reqs, w: &s.Writer, prefix: s.server.prefix}
	if kind == tcp.Grouped || !s.tryNonBlocking() {
		return tcp.Grouped
	}
	s.finishShared(nil)
	return tcp.Replied
}

// kind chooses how to execute the commands in reqs. A single-key read with fixed arity is short,
// because it makes one pass over the value. Other reads get their own goroutine: they may take
// arbitrarily long, and a multi-key read should not wait for a batch of writes.
func (s *session) kind() tcp.Next {
	kind := tcp.Replied
	for _, r := range s.reqs {
		switch {
		case r.on == nil:
			return tcp.Dedicated
		case r.flags&writes != 0:
			kind = tcp.Grouped
		case r.keys != one || r.arity < 0:
			return tcp.Dedicated
		}
	}
	return kind
}

func (s *session) tryNonBlocking() (isDone bool) {
	defer func() { isDone = recover() == nil && isDone }()
	return s.server.o.Node.TryView(s.work)
}

// work executes the session's batch in t, discarding the replies of any earlier attempt.
func (s *session) work(t *replication.Txn) {
	s.Out, s.Full = s.Out[:0], false
	s.batch.call.keyBuf = s.keyBuf
	_ = s.batch.work(t)
}

// maxDedicatedRuns is how many times a client gets its own goroutine after it has sent a slow
// command. It is likely to send more of them, and even detecting a large value delays other
// clients.
const maxDedicatedRuns = 16

// finishShared completes the session's part of a shared transaction, and leaves unexecuted commands
// to Serve. After an error, which another client's command may have caused, it leaves all commands
// to Serve, unless the outcome of this session's write is unknown.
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

// Flush implements tcp.Shared. It reports whether all commands have been executed and their replies
// sent.
func (s *session) Flush() bool { return s.flush() == nil && len(s.reqs) == 0 }

var errFault = errors.New("internal error while executing a command")

// maxSharedBytes limits the data that one shared transaction reads or writes. Each transaction is
// synced before the next begins.
const maxSharedBytes = 8 << 20

// executeShared executes the commands of a prefix of all in one transaction, and returns the length
// of that prefix.
func (d *Server) executeShared(all []tcp.Session) int {
	done := len(all)
	ctx := frontend.Within(d.Context, storeTimeout)
	err := d.o.Node.UpdateShared(ctx, func(t *replication.Txn) (_ int, err error) {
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
