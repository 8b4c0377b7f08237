package redis

import (
	"cmp"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/redis/resp"
	"kvd/lsm/budget"
)

// multiCommand describes the commands between MULTI and EXEC to the executor.
func (b *batch) multiCommand() frontend.Command {
	c := frontend.Command{Options: b.needs(), Keys: b.storeKeys(), Do: b.attempt, Remote: b}
	if len(b.watched) == 0 {
		c.Multi = &multiParts{of: b}
	}
	return c
}

func (b *batch) completeMulti(err error) {
	if err == frontend.ErrWatchedKeys {
		err = errWatchKeys
	}
	if err != nil {
		b.Fail(err)
	}
}

// multiParts implements frontend.Multi. Its plan omits the placeholders.
type multiParts struct {
	of      *batch
	indexes []int    // in of.reqs, for each command of the plan
	results []result // for each of of.reqs
}

// result is the outcome of one command. The zero value is that of a command that was skipped.
type result struct {
	reply []byte
	err   error

	hits, misses int
}

// part returns the command at index i of the batch, with a buffer of its own for the reply.
func (m *multiParts) part(i int) *part {
	p := newPart()
	p.assign(m.of, i)
	return p
}

func (m *multiParts) Plan() (commands []frontend.Command) {
	reqs, meter := m.of.reqs, m.of.meter
	m.of.discardReplies() // of an attempt to run atomically
	m.results = make([]result, len(reqs))
	sizes, total := make([]int, len(reqs)), 0 // of the replies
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

func (m *multiParts) Run(i int, execute func(frontend.Command) error) error {
	p := m.part(m.indexes[i])
	err := execute(p.command())
	p.meter.Keep(cap(p.w.Out))
	m.results[m.indexes[i]] = result{p.w.Out, err, p.call.hits, p.call.misses}
	return err
}

// Reply writes the elements of the reply to EXEC.
func (m *multiParts) Reply() {
	b := m.of
	b.call.hits, b.call.misses = 0, 0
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
			b.call.hits, b.call.misses = b.call.hits+r.hits, b.call.misses+r.misses
			m.results[i].reply = nil // the copy takes over its memory
		}
	}
	b.done = len(b.reqs)
}
