package redis

import (
	"cmp"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/lsm/budget"
)

// multiCommand describes the commands between MULTI and EXEC to the executor. Without WATCH, the
// executor may run them separately if they cannot be one transaction.
func (b *batch) multiCommand() frontend.Command {
	c := frontend.Command{Options: b.needs(), Keys: b.storeKeys(), Do: b.attempt, Remote: b}
	if len(b.watched) == 0 {
		c.Multi = &multiParts{of: b}
	}
	return c
}

// completeMulti fails the batch if the executor has returned an error for its multiCommand.
func (b *batch) completeMulti(err error) {
	if err == frontend.ErrWatchedKeys {
		err = errWatchKeys
	}
	if err != nil {
		b.Fail(err)
	}
}

// multiParts lets the executor of a cluster run a MULTI that cannot be one transaction, because of
// its bucket or the feature level. It implements frontend.Multi. The executor first
// simulates the commands that Plan returns, then runs them in steps of one or more commands, and
// finally asks for the reply.
//
// Some commands of a MULTI run in the session instead of the executor. In the batch, each of them
// is a placeholder, which only records where its reply belongs; see cmd_multi.go. The plan omits
// the placeholders.
type multiParts struct {
	of      *batch   // the whole MULTI
	indexes []int    // in of.reqs, for each command of the plan
	results []result // for each of of.reqs
}

// result is the outcome of one command. The zero value is that of a command that was skipped.
type result struct {
	reply []byte
	err   error

	// These cover a whole step, and only the result of its first command has them. hits and misses
	// count the lookups of keys, for the statistics, and meter holds the memory of the replies.
	hits, misses int
	meter        *memory.Meter
}

// part returns the command at index i as a batch of its own, with its own buffer for the reply; see
// parts.go.
func (m *multiParts) part(i int) *part {
	p := newPart()
	p.assign(m.of, i)
	return p
}

// Plan implements frontend.Multi. A simulated command discards its reply, but reserves the memory
// for it. A MULTI whose replies are too large thus fails before any command has taken effect.
func (m *multiParts) Plan() (commands []frontend.Command) {
	reqs := m.of.reqs
	meter := m.of.meter
	m.of.discardReplies() // of an attempt to run atomically
	m.results = make([]result, len(reqs))

	sizes := make([]int, len(reqs)) // of the replies
	total := 0                      // the sum of sizes
	for i := range reqs {
		if reqs[i].isPlaceholder() {
			continue
		}

		m.indexes = append(m.indexes, i)
		part := m.part(i)
		commands = append(commands, frontend.Command{Options: part.needs(), Keys: part.storeKeys(),
			Do: func(txn frontend.Txn) error {
				b := m.part(i)
				b.isTransaction = true // a reply that is too large fails the transaction
				err := b.work(txn)
				total += len(b.w.Out) - sizes[i]
				sizes[i] = len(b.w.Out)
				if total > resp.MaxBytes {
					err = errTooLarge
				}

				// Release the memory of the simulated command, and reserve that of all replies so
				// far in the meter of the MULTI.
				refusal := b.meter.Refusal()
				b.meter.Keep(0)
				meter.Reply = total
				if !meter.Cover() || err == memory.ErrShort {
					return cmp.Or(refusal, meter.Refusal(), budget.ErrExhausted)
				}
				return err
			}})
	}

	return commands
}

// Run implements frontend.Multi. The commands of a step write their replies to one buffer, which is
// then divided among their results.
func (m *multiParts) Run(from, to int, execute func(frontend.Command) error) error {
	m.Forget(from, to)
	indexes := m.indexes[from:to]
	starts := make([]int, len(indexes)) // of the replies
	p := m.part(indexes[0])
	err := execute(m.commandOf(p, indexes, starts))
	p.meter.Keep(cap(p.w.Out))

	replies := p.w.Out
	for i, index := range slices.Backward(indexes) {
		m.results[index] = result{err: err}
		if err == nil {
			m.results[index].reply = replies[starts[i]:]
			replies = replies[:starts[i]]
		}
	}

	first := &m.results[indexes[0]]
	first.hits = p.call.hits
	first.misses = p.call.misses
	first.meter = p.meter
	return err
}

// commandOf describes p, which is the first of the commands at indexes. If there are others, it
// turns p into a transaction of them all, which records in starts where each reply begins.
func (m *multiParts) commandOf(p *part, indexes, starts []int) frontend.Command {
	if len(indexes) == 1 {
		return p.command()
	}

	p.reqs = nil
	p.isTransaction = true
	for i, index := range indexes {
		marker := request{command: placeholder(func(offset int) { starts[i] = offset })}
		p.reqs = append(p.reqs, marker, m.of.reqs[index])
	}
	return frontend.Command{Options: p.needs(), Keys: p.storeKeys(), Do: p.do, Remote: &p.batch}
}

// Forget implements frontend.Multi. It discards the results of a step, and releases their memory.
func (m *multiParts) Forget(from, to int) {
	for _, index := range m.indexes[from:to] {
		if meter := m.results[index].meter; meter != nil {
			meter.Keep(0)
		}
		m.results[index] = result{}
	}
}

// Reply writes the elements of the reply to EXEC.
func (m *multiParts) Reply() {
	b := m.of
	b.call.hits = 0
	b.call.misses = 0
	for i, r := range m.results {
		switch {
		case b.reqs[i].isPlaceholder():
			_ = b.reqs[i].on(&call{Writer: b.w}) // it only records the position
		case r.err != nil:
			b.w.Error(withoutRetry(formatError(r.err)))
			b.noteFailure(r.err)
		case r.reply == nil:
			b.w.Error(string(errSkipped))
		default:
			b.w.Out = append(b.w.Out, r.reply...)
			b.call.hits += r.hits
			b.call.misses += r.misses
			m.results[i].reply = nil // the copy takes over its memory
		}
	}
	b.done = len(b.reqs)
}
