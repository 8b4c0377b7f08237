package redis

import (
	"bytes"
	"errors"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/lsm/budget"
	"kvd/replication/access"
	"kvd/replication/client"
)

// multi holds the commands queued since MULTI, and the keys of WATCH. EXEC runs the commands as one
// batch, unless a watched key has changed. Only key commands, those whose field command.on is set,
// can be part of a transaction of the store. The others, such as SELECT, run in the session. They
// run after the batch, in which a placeholder marks the position of each of their replies; see
// withPlaceholders and fillIn.
type multi struct {
	isOpen       bool // MULTI has been received, and EXEC or DISCARD has not
	isBroken     bool // a command could not be queued, so EXEC will abort
	reqs         []request
	bytes        int // of reqs, as counted against limits.Bytes
	cost         int // the memory of reqs until EXEC ends
	watched      []watched
	watchedBytes int
	// hasFailedWatch aborts EXEC, because a client that pipelines WATCH does not see its error in
	// time and would write without the condition.
	hasFailedWatch bool
	hasListing     bool // KEYS, SCAN or DBSIZE is queued

	hasSelect bool // a SELECT is queued, and db is the database of the commands after it
	db        frontend.Database
}

// size returns the memory to reserve for the queued commands and the watched keys, after they have
// grown by the given number of bytes. The first few KiB need no reservation.
func (m *multi) size(more int) int {
	const free = 8 << 10
	return max(m.cost+m.watchedBytes+more-free, 0)
}

// queuedSize returns the memory of a queued command, and its cost including the execution. EXEC
// copies only the contents of the arguments, and keeps a record of each key.
func queuedSize(r request) (size, cost int) {
	const argOverhead, keyOverhead = 64, 128
	contents := 0
	for _, a := range r.args {
		contents += len(a)
	}
	size = contents + argOverhead*len(r.args)
	return size, size + memory.WriteCopies*contents + keyOverhead*len(r.keys.of(r.args))
}

var multiCommands = []command{
	{name: "multi", arity: 1, flags: unqueued, rule: multiRule, do: begin},
	{name: "exec", arity: 1, flags: unqueued, rule: anyUser, do: exec},
	{name: "discard", arity: 1, flags: unqueued, rule: multiRule, do: discard},
	{name: "watch", arity: -2, keys: all, flags: unqueued, rule: canRead, do: watch},
	{name: "unwatch", arity: 1, rule: anyUser, do: unwatch},
}

func begin(s *session, _ request) error {
	if s.multi.isOpen {
		return replyError("ERR MULTI calls can not be nested")
	}
	s.multi.isOpen = true
	s.Status("OK")
	return nil
}

// deny records that a command was not authorized, and returns its reply. The transaction must not
// run without that command, or without the condition of a denied WATCH.
func (m *multi) deny(r *request, reason error) error {
	switch {
	case m.isOpen && r.name == "exec":
		*m = multi{}
		return abortedBy(reason)
	case m.isOpen:
		m.isBroken = true
	case r.name == "watch":
		m.hasFailedWatch = true
	}
	return reason
}

// abortedBy returns the reply to an EXEC that is not authorized.
func abortedBy(reason error) error {
	if errors.Is(reason, access.ErrStale) {
		return reason // the client may repeat the transaction
	}
	return refuse("EXECABORT Transaction discarded because of: %v", reason)
}

// queue keeps a command for EXEC.
func (s *session) queue(r request) error {
	err := s.checkQueued(r)
	if err != nil {
		s.multi.isBroken = true
		return err
	}
	if s.multi.isBroken { // EXEC will not run it
		s.Status("QUEUED")
		return nil
	}

	args := make([][]byte, len(r.args)) // the input buffer will be overwritten
	for i, a := range r.args {
		args[i] = bytes.Clone(a)
	}

	s.multi.reqs = append(s.multi.reqs, request{r.command, args})
	s.Status("QUEUED")
	return nil
}

// checkQueued returns why a command cannot be queued, or else reserves its memory.
func (s *session) checkQueued(r request) error {
	if r.name == "" { // it stands for a command that could not be parsed
		return r.do(s, r) // returns the parse error; see refused
	}
	// FLUSHDB and FLUSHALL write, but not through a transaction of the store.
	if r.on == nil && r.flags&writes != 0 {
		return refuse("ERR '%s' is not allowed inside a transaction", r.name)
	}
	// A listing runs after the transaction, so it would see the writes that follow it.
	if s.multi.hasListing && r.flags&writes != 0 {
		return refuse("ERR '%s' cannot follow KEYS, SCAN or DBSIZE inside a transaction: list the "+
			"keys before MULTI", r.name)
	}
	s.multi.hasListing = s.multi.hasListing || r.flags&lists != 0
	if s.multi.isBroken { // the command is not kept, so it needs no memory
		return nil
	}

	size, cost := queuedSize(r)
	if s.multi.bytes+size > limits.Bytes {
		return refuse("ERR the queued commands of the transaction exceed the limit of %d bytes",
			limits.Bytes)
	}
	if err := s.keep(s.multi.size(cost)); err != nil {
		return err
	}

	s.multi.bytes += size
	s.multi.cost += cost
	return nil
}

// keep raises s.kept, the memory that is reserved for s.multi, to at least size bytes.
func (s *session) keep(size int) error {
	if size <= s.kept {
		return nil
	}
	more := max(size-s.kept, keptStep)
	if err := s.Account.Extend(s.Context, int64(s.kept), int64(more)); err != nil {
		s.NoteFailure(err)
		return err
	}
	s.kept += more
	return nil
}

// keptStep is the least that keep reserves, so that it rarely takes the budget's lock.
const keptStep = 16 << 10

// releaseKept releases the memory that s.multi no longer needs.
func (s *session) releaseKept() {
	if size := s.multi.size(0); size == 0 || s.kept > size+keptStep {
		s.Account.Release(int64(s.kept - size))
		s.kept = size
	}
	s.IsHolding = s.kept > 0
}

// exec implements EXEC. It closes the MULTI whether or not the queued commands run.
func exec(s *session, _ request) error {
	m := s.multi
	if !m.isOpen {
		return replyError("ERR EXEC without MULTI")
	}

	s.multi = multi{}
	if m.isBroken {
		return errAborted
	}
	if err := s.authorizeTransaction(&m); err != nil {
		s.NoteDenial(err)
		return abortedBy(err)
	}
	if m.hasFailedWatch {
		s.NullArray() // the same reply as for a watched key that has changed
		return nil
	}

	start := len(s.Out)
	reqs, at := withPlaceholders(m.reqs)
	s.Array(len(m.reqs))
	if len(m.reqs)+len(m.watched) == 0 {
		return nil
	}

	b := s.newBatch(reqs)
	b.isTransaction = true
	b.watched = m.watched
	s.run(&b)
	if b.err != nil {
		return b.err
	}
	// A watched key has changed.
	if b.isStale {
		s.Out = s.Out[:start]
		s.NullArray()
		return nil
	}
	s.fillIn(m.reqs, at)
	return nil
}

// withPlaceholders returns a copy of reqs in which a placeholder replaces each command without an
// on function. When it runs, placeholder i records in at[i] the offset at which fillIn must insert
// the reply.
func withPlaceholders(reqs []request) (on []request, at []int) {
	on = slices.Clone(reqs)
	at = make([]int, len(reqs))
	for i, r := range reqs {
		if r.on == nil {
			on[i].command = placeholder(func(offset int) { at[i] = offset })
		}
	}
	return on, at
}

// placeholder returns a command that only reports the offset at which its reply would begin.
func placeholder(report func(offset int)) *command {
	return &command{on: func(c *call) error {
		report(len(c.Out))
		return nil
	}}
}

// isPlaceholder reports whether withPlaceholders has replaced the request.
func (r *request) isPlaceholder() bool { return r.name == "" }

// fillIn executes the commands that withPlaceholders has replaced, after all others, and inserts
// their replies.
func (s *session) fillIn(reqs []request, at []int) {
	if !slices.ContainsFunc(reqs, func(r request) bool { return r.on == nil }) {
		return
	}

	replies := s.Out
	from := 0
	s.Out = make([]byte, 0, len(replies))
	inserted := memory.Meter{Reservation: s.Pipeline.Memory}
	for i, r := range reqs {
		if r.on == nil {
			s.Out = append(s.Out, replies[from:at[i]]...)
			from = at[i]
			if len(s.Out) > resp.MaxBytes {
				s.Error(formatError(errTooLarge))
				continue
			}
			if !inserted.ReserveReply(len(s.Out) - from) {
				s.server.o.Memory.CountRefusal()
				s.Error(withoutRetry(formatError(budget.ErrExhausted)))
				continue
			}

			start := len(s.Out)
			s.executeOne(&reqs[i])
			s.forbidRetry(start)
		}
	}
	s.Out = append(s.Out, replies[from:]...)
}

// forbidRetry rewrites the last reply, which begins at start, if it is an error that invites a
// retry; see withoutRetry in errors.go. Some clients would otherwise repeat the whole transaction,
// although its other commands were applied.
func (s *session) forbidRetry(start int) {
	if reply := s.Out[start:]; len(reply) > 0 && reply[0] == '-' {
		text := withoutRetry(string(bytes.TrimSpace(reply[1:])))
		s.Out = s.Out[:start]
		s.Error(text)
	}
}

func discard(s *session, _ request) error {
	if !s.multi.isOpen {
		return replyError("ERR DISCARD without MULTI")
	}
	s.multi = multi{}
	s.Status("OK")
	return nil
}

// watch records the current revisions of keys, which EXEC compares. It reads them by running an
// internal key command.
func watch(s *session, r request) error {
	if s.multi.isOpen {
		return replyError("ERR WATCH inside MULTI is not allowed")
	}

	const limit = 1000 // one more than the keys, because r.args includes the command's name
	if len(s.multi.watched)+len(r.args) > limit {
		s.multi.hasFailedWatch = true
		return refuse("ERR too many watched keys: the limit is %d", limit-1)
	}

	size := 0
	for _, k := range r.args[1:] {
		const overhead = 64
		size += 2*(len(s.server.prefix)+len(k)) + overhead
	}
	if err := s.keep(s.multi.size(size)); err != nil {
		s.multi.hasFailedWatch = true
		return err
	}

	var revisions []watched
	read := command{keys: all, flags: linearizable, on: func(c *call) error {
		revisions = revisions[:0] // it runs again after a read that has to wait for the disk
		for _, k := range c.args[1:] {
			key := c.key(k)
			revisions = append(revisions, watched{bytes.Clone(key), c.Revision(key)})
		}
		c.Status("OK")
		return nil
	}}

	start := len(s.Out)
	s.run(new(s.newBatch([]request{{&read, r.args}})))

	// A failed WATCH aborts the next EXEC, except in a bucket in which WATCH never works.
	switch reply := s.Out[start:]; {
	case reply[0] != '-':
		s.multi.watched = append(s.multi.watched, revisions...)
		s.multi.watchedBytes += size
	case !bytes.HasPrefix(reply[1:], []byte(formatError(client.ErrNotLinearizable))):
		s.multi.hasFailedWatch = true
	}
	return nil
}

// refusedWatch is like refused, but also aborts the next EXEC; see multi.hasFailedWatch.
func refusedWatch(err error) *command {
	return &command{rule: anyUser, do: func(s *session, _ request) error {
		s.multi.hasFailedWatch = true
		return err
	}}
}

func unwatch(s *session, _ request) error {
	s.multi.watched = nil
	s.multi.hasFailedWatch = false
	s.multi.watchedBytes = 0
	s.Status("OK")
	return nil
}
