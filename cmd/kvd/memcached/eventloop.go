package memcached

import (
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/kv"
)

// On a standalone node, connections share an event loop, and their writes share a transaction. The
// loop executes key commands, and the no-op that ends a pipeline of quiet commands. Everything else
// is left to Serve on the connection's own goroutine, and so is a command that would block.

// TryServe implements tcp.Shared. It serves reads whose data is in memory and durable.
func (s *session) TryServe() tcp.Next {
	s.forget()
	if s.ReadErr = s.in.Fill(); s.ReadErr == tcp.ErrIdle {
		return tcp.Replied
	}
	for s.ReadErr == nil && s.in.IsFull() && s.in.Fill() == nil {
	} // the next Fill returns any error again
	if s.ReadErr == nil {
		s.ReadErr = s.take()
	}
	if s.ReadErr == errMore {
		s.ReadErr = nil
	}
	reqs := s.Requests
	if last := len(reqs) - 1; last > 0 && reqs[last].server == noopCommand {
		reqs = reqs[:last]
	}
	if s.dedicatedRuns > 0 {
		s.dedicatedRuns--
		return tcp.Dedicated
	}
	if s.ReadErr != nil || s.in.isPartial() || !s.canShare(reqs) {
		return tcp.Dedicated
	}
	if s.batch.begin(reqs); s.batch.Writes() || !s.tryRead() {
		return tcp.Grouped
	}
	s.finishShared(nil)
	return tcp.Replied
}

// canShare reports whether reqs are authorized key commands.
func (s *session) canShare(reqs []request) bool {
	for i := range reqs {
		if !s.IsBatched(&reqs[i]) {
			return false
		}
	}
	n, _ := s.CountAuthorized(reqs, s.caller.Scope())
	return n > 0 && n == len(reqs)
}

func (s *session) tryRead() (isDone bool) {
	defer func() { isDone = recover() == nil && isDone }()
	needs := frontend.TxnOptions{IsReadOnly: true, NoWait: true}
	return s.server.o.Transact(s.server.Context, needs, s.batch.attempt) == nil
}

// maxDedicatedRuns is how many times a client gets its own goroutine after it has sent more than
// the loop could execute. It is likely to do so again.
const maxDedicatedRuns = 16

// finishShared completes the session's part of a shared transaction, and leaves unexecuted commands
// to Serve. After an error, which another client's command may have caused, it leaves all commands
// to Serve, unless the outcome of this session's write is unknown.
func (s *session) finishShared(err error) {
	b := &s.batch
	isInDoubt := errors.Is(err, kv.ErrInDoubt) && b.Writes()
	if len(b.results) == 0 || err != nil && !isInDoubt {
		b.out = b.out[:b.start]
		b.end()
		return
	}
	b.committed()
	s.Finish(b, err)
	if b.done < len(b.reqs) {
		s.dedicatedRuns = maxDedicatedRuns
	}
	done, lost := s.endBatch()
	s.IsClosing = s.IsClosing || lost != nil
	if !s.IsClosing && done == len(s.Requests)-1 && s.Requests[done].server == noopCommand {
		s.ExecuteOne(&s.Requests[done])
		done++
	}
	s.Requests = slices.Delete(s.Requests, 0, done)
}

// Flush implements tcp.Shared. It reports whether all commands have been executed and their replies
// sent.
func (s *session) Flush() bool {
	return s.SendReplies() == nil && len(s.Requests) == 0 && !s.IsClosing
}

var errFault = errors.New("internal error while executing a command")

// maxSharedBytes limits the data that one shared transaction reads or writes.
const maxSharedBytes = 8 << 20

// executeShared executes the commands of a prefix of all in one transaction, and returns the length
// of that prefix.
func (d *Server) executeShared(all []tcp.Session) int {
	done := len(all)
	needs := frontend.TxnOptions{NoWait: true, Callers: &done}
	err := d.o.Transact(d.Context, needs, func(t frontend.Txn) (err error) {
		defer func() {
			if recover() != nil {
				done, err = 0, errFault
			}
		}()
		for done = 0; done < len(all) && t.Bytes() < maxSharedBytes; done++ {
			_ = all[done].(*session).batch.attempt(t) // it never fails as a whole
		}
		return nil
	})
	if err == errFault {
		done = len(all)
	}
	for _, s := range all[:done] {
		s.(*session).finishShared(err)
	}
	return done
}
