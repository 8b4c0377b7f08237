package redis

import (
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/lsm/kv"
)

// Most commands take microseconds of CPU time, so connections share an event loop; see package tcp.
// The loop calls TryServe, whose result says how the commands continue. On a standalone node:
//
//   - tcp.Replied: they were short reads of data in memory, and have been executed.
//   - tcp.Grouped: executeShared runs them in one transaction with the commands of other
//     connections, so that all share one sync.
//   - tcp.Dedicated: they run on the connection's own goroutine.
//
// For a cluster, see frontend.Pipeline.Dispatch. A command that turns out to delay other
// connections is abandoned, and executed again on its connection's own goroutine. So is a command
// that panics, which then closes only its own connection.

// TryServe implements tcp.Shared.
func (s *session) TryServe() tcp.Next {
	s.ReadErr = s.in.Fill()
	if s.ReadErr == tcp.ErrIdle {
		return tcp.Replied
	}

	// Read on while the buffer is full. An error can be dropped, because the next Fill repeats it.
	for s.ReadErr == nil && s.in.IsFull() && s.in.Fill() == nil {
	}
	if s.ReadErr == nil {
		s.ReadErr = s.take()
	}
	// take has parsed the input into s.Requests. The connection needs its own goroutine if no
	// command is complete, if the client has recently sent a slow one, or if input is left over.
	if s.ReadErr == resp.ErrMore {
		s.ReadErr = nil
		return tcp.Dedicated
	}
	if s.dedicatedRuns > 0 {
		s.dedicatedRuns--
		return tcp.Dedicated
	}

	if s.in.Pending() {
		return tcp.Dedicated
	}
	return s.Dispatch(s.tryNative)
}

// tryNative serves the parsed commands on a standalone node. It executes reads whose data is in
// memory and durable, and groups other short commands.
func (s *session) tryNative() tcp.Next {
	kind := s.kind()
	if kind == tcp.Dedicated {
		return tcp.Dedicated
	}
	s.batch = s.newBatch(s.Requests)
	if kind == tcp.Grouped || !s.tryNonBlocking() {
		return tcp.Grouped
	}
	s.finishShared(nil)
	return tcp.Replied
}

// kind chooses how to execute the parsed commands. A single-key read with a fixed number of
// arguments (a positive arity) is short, because it makes one pass over the value. Other reads get
// their own goroutine: they may take arbitrarily long, and a multi-key read should not wait for a
// batch of writes.
func (s *session) kind() tcp.Next {
	kind := tcp.Replied
	for _, r := range s.Requests {
		switch {
		case r.flags&writes != 0:
			kind = tcp.Grouped
		case r.keys != one || r.arity < 0:
			return tcp.Dedicated
		}
	}
	return kind
}

// tryNonBlocking executes the session's batch of reads, unless it would block or it panics.
func (s *session) tryNonBlocking() (isDone bool) {
	defer func() { isDone = recover() == nil && isDone }()
	return s.server.executor.TryView(s.work)
}

// work executes the session's batch in t, discarding the replies of any earlier attempt.
func (s *session) work(t frontend.Txn) error {
	s.batch.discardReplies()
	return s.batch.work(t)
}

// maxDedicatedRuns is how many times a client gets its own goroutine after it has sent a slow
// command. It is likely to send more of them, and even detecting a large value delays other
// clients.
const maxDedicatedRuns = 16

// finishShared completes the session's part of a shared transaction, which has ended with err.
// Commands that remain in s.Requests are executed by Serve, on the connection's own goroutine.
//
//   - After a success, the commands that have been executed get their replies.
//   - An error may be due to another client's command, so all commands remain and are repeated.
//   - If the outcome of the commit is unknown and this session has executed a write, a repeat could
//     apply it twice. Its commands get the error instead.
func (s *session) finishShared(err error) {
	if err != nil && !(errors.Is(err, kv.ErrInDoubt) && s.batch.Writes() && s.batch.done > 0) {
		s.batch.discardReplies()
		s.batch = batch{}
		s.meter.Keep(0) // release all memory that the attempt has reserved
		return
	}
	if s.batch.done < len(s.Requests) {
		s.dedicatedRuns = maxDedicatedRuns
	}
	s.Finish(&s.batch, err)
	s.release(&s.batch)
	s.Requests = slices.Delete(s.Requests, 0, s.batch.done)
	s.batch = batch{}
}

var errFault = errors.New("internal error while executing a command")

// maxSharedBytes limits the data that one shared transaction reads or writes. Each transaction is
// synced before the next begins.
const maxSharedBytes = 8 << 20

// executeShared executes the commands of a prefix of all in one transaction, and returns the length
// of that prefix.
func (d *Server) executeShared(all []tcp.Session) int {
	done := len(all)
	err := d.executor.UpdateShared(d.Context, &done, func(t frontend.Txn) (err error) {
		defer func() {
			if recover() != nil {
				done = 0
				err = errFault
			}
		}()
		for done = 0; done < len(all) && t.Bytes() < maxSharedBytes; done++ {
			// A command's error becomes its reply. If work cannot execute a command, for example
			// for lack of memory, finishShared leaves it to the connection's own goroutine.
			_ = all[done].(*session).work(t)
		}
		return nil
	})

	if err == errFault {
		// A panic has aborted the transaction, so every session repeats its commands by itself.
		done = len(all)
	}
	for _, s := range all[:done] {
		s.(*session).finishShared(err)
	}
	return done
}
