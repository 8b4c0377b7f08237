package frontend

import (
	"slices"

	"kvd/cmd/kvd/internal/frontend/tcp"
)

// This file is the part of a Pipeline that runs on an event loop, and therefore must not block. In
// a cluster, Dispatch starts the requests of plain commands and returns. After their last response,
// the loop calls Flush, which sends the replies. Whatever might block is left to Pipeline.Serve, on
// a goroutine of its own; the result tcp.Dedicated asks for that.

// started is a batch that an event loop has started. Its commands may have taken effect, so they
// must be neither authorized nor executed again. Its replies are provisional until finishStarted.
type started struct {
	batch Batch
	group Group
}

// Dispatch is the part of tcp.Shared.TryServe that follows the parsing of all input. It calls
// tryNative if the store has native transactions, and otherwise starts the first plain commands.
func (p *Pipeline[R]) Dispatch(tryNative func() tcp.Next) tcp.Next {
	// Only Serve handles read errors, admits the first commands of a connection (see admit), and
	// tests the client of postponed ones.
	if p.ReadErr != nil || len(p.Requests) == 0 || !p.IsInUse() || p.Client.IsPostponed() {
		return tcp.Dedicated
	}

	isNative := p.executor.HasNativeTxns()
	for i := range p.Requests {
		r := &p.Requests[i]
		if !p.protocol.IsBatched(r) || (!isNative && !p.protocol.IsPlain(r)) {
			return tcp.Dedicated
		}
	}

	p.beginWrites()
	if _, refusal := p.protocol.CountAuthorized(p.Requests, p.caller.Scope()); refusal != nil {
		return tcp.Dedicated // Serve repeats the check, and replies with the refusal
	}
	if isNative {
		next := tryNative()
		if next == tcp.Grouped {
			p.Client.BeginWait()
		}
		return next
	}

	b := p.protocol.BeginBatch(p.Requests)
	group := p.executor.Prepare(p.Context, b, p.stride)
	if group == nil {
		_, _ = p.protocol.EndBatch() // nothing has been executed
		return tcp.Dedicated
	}

	p.started = started{batch: b, group: group}
	p.Client.BeginWait()
	group.Start(p.Conn) // from here on, another goroutine may own the session
	return tcp.Started
}

// Flush implements tcp.Shared. It reports whether all commands have been executed and their replies
// sent.
func (p *Pipeline[R]) Flush() bool {
	if p.started.batch != nil {
		if !p.started.group.TryFinish() {
			return false
		}
		p.finishStarted()
		if len(p.Requests) > 0 || p.IsClosing {
			return false // Serve sends all replies together
		}
		p.reset()
	}

	if p.Client.IsPostponed() || p.refusal.err != nil {
		return false // further commands may have waited in the socket
	}
	if len(p.Requests) == 0 {
		p.Client.EndWait()
	}
	return p.sendReplies() == nil && len(p.Requests) == 0
}

// finishStarted writes the replies of the started batch, and removes its commands from Requests.
func (p *Pipeline[R]) finishStarted() {
	s := p.started
	p.started = started{}
	p.IsClosing = true // after a panic, Serve must not execute the commands again
	next, slowest := s.group.Finish()
	p.endStep(s.batch, next, slowest)
	done, err := p.protocol.EndBatch()
	p.Requests = slices.Delete(p.Requests, 0, done)
	p.stride.advance(done)
	p.IsClosing = err != nil
}
