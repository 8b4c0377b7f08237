package memcached

import (
	"context"
	"errors"
	"slices"
	"time"

	"kvd/cmd/kvd/door"
	"kvd/replication"
)

const (
	storeTimeout = 10 * time.Second
	// After maxBatchBytes of answers, or of what was read or written, the rest is another batch.
	maxBatchBytes = 1 << 20
)

// batch is a number of commands on keys that have arrived together, and their answers.
type batch struct {
	call
	reqs  []request
	start int   // of the answers in out
	done  int   // commands that have an answer
	part  int   // keys of the next one that have theirs
	err   error // of the last command
	// lost is why a command failed whose client wants no answer.
	lost           error
	hasStoreFailed bool // for any of the commands
}

func (b *batch) writes() bool {
	return slices.ContainsFunc(b.reqs, func(q request) bool { return q.traits&writes != 0 })
}

// work does commands in a turn, as many as there is room for, and one key at least. It may be
// called again, from the beginning.
func (b *batch) work(t door.Turn) {
	b.Turn, b.out, b.keyBuf = t, b.out[:b.start], b.keyBuf[:0]
	b.done, b.part, b.lost, b.lookups, b.hits = 0, 0, nil, 0, 0
	hasWritten := false
	for ; b.done < len(b.reqs); b.done++ {
		b.request = &b.reqs[b.done]
		if hasWritten && b.traits&versioned != 0 {
			return // what this turn writes has no number yet
		}
		hasWritten = hasWritten || b.traits&writes != 0
		start, err := len(b.out), error(nil)
		for i, key := range b.keys {
			isFirst := b.done == 0 && i == 0
			if !isFirst && max(t.Bytes(), len(b.out)-b.start) > maxBatchBytes {
				if b.part = i; b.isQuiet {
					b.out = b.out[:start]
				}
				return
			}
			t.Fail(b.on(&b.call, key))
			if err = t.Step(); err != nil {
				break
			}
		}
		b.finish(start, err)
	}
}

// finish ends the answer of a command, which begins at start.
func (b *batch) finish(start int, err error) {
	// A refusal of one key, such as a Redis hash, does not undo the touch of the others.
	isFailed := isLoss(err) || err != nil && (b.traits&writes != 0 || len(b.keys) > 1)
	if b.traits&continues != 0 && isFailed && !door.IsInDoubt(err) {
		err = door.PartlyApplied(err)
	}
	b.hasStoreFailed = b.hasStoreFailed || isLoss(err)
	if b.err = err; b.isQuiet || err != nil {
		b.out = b.out[:start]
	}
	switch {
	case b.isQuiet && isLoss(err):
		b.lost = err
	case b.isQuiet:
	case err != nil:
		_ = b.reply(formatError(err))
	default:
		b.out = append(b.out, b.end...)
	}
}

// isLoss reports whether an error means that something was not written although the client has done
// all right.
func isLoss(err error) bool {
	_, isRefused := errors.AsType[replyError](err)
	return err != nil && (!isRefused || err == errTooLarge)
}

// fail answers all that was done by an error, because it was not.
func (b *batch) fail(err error) {
	b.out = b.out[:b.start]
	if b.part > 0 || b.done == 0 {
		b.done++
	}
	b.part = 0
	for i := range b.done {
		b.request = &b.reqs[i]
		b.finish(len(b.out), err)
	}
}

// run does commands on keys from the first on, as many as it likes, and notes how many in b. Those
// of a node by itself are one change, and share a sync.
func (d *Door) run(b *batch) {
	var err error
	switch {
	case !d.isStandalone:
		d.runConcurrently(b)
	case b.writes():
		err = d.o.Node.Together(door.Within(d.Life, storeTimeout), func(t *replication.Turn) error {
			b.work(t)
			return nil
		})
	default:
		err = d.o.Node.Look(func(t *replication.Turn) { b.work(t) })
	}
	if err != nil {
		b.fail(err)
	}
	d.stats.gets.Add(uint64(b.lookups))
	d.stats.hits.Add(uint64(b.hits))
	d.stats.commands.Add(uint64(b.done))
}

// runConcurrently does commands of a cluster, each by itself, and those of different keys at the same time.
func (d *Door) runConcurrently(b *batch) {
	ctx := d.Life // door.Try sets the timeout
	if len(b.reqs[0].keys) > 1 {
		d.split(ctx, b)
		return
	}
	n := door.Apart(len(b.reqs), func(i int) [][]byte { return b.reqs[i].keys })
	if i := slices.IndexFunc(b.reqs[:n], func(q request) bool { return len(q.keys) > 1 }); i > 0 {
		n = i
	}
	for _, p := range d.each(ctx, b, b.reqs[:n]) {
		b.out = append(b.out, p.out...)
		if b.done++; p.lost != nil {
			b.lost = p.lost
		}
	}
}

// split does a command of several keys, as many of them as can be under way at the same time.
func (d *Door) split(ctx context.Context, b *batch) {
	b.request = &b.reqs[0]
	quiet := *b.command
	quiet.end = ""
	reqs := make([]request, min(len(b.keys), door.AbreastMost))
	for i := range reqs {
		reqs[i] = *b.request
		reqs[i].command, reqs[i].keys = &quiet, b.keys[i:i+1]
	}
	var err error
	for _, p := range d.each(ctx, b, reqs) {
		if b.out = append(b.out, p.out...); err == nil {
			err = p.err
		}
	}
	if b.part = len(reqs); b.part == len(b.keys) || err != nil {
		b.done, b.part = 1, 0
		start := len(b.out)
		if err != nil {
			start = b.start
		}
		b.finish(start, err)
	}
}

// each does commands of one key at the same time.
func (d *Door) each(ctx context.Context, b *batch, reqs []request) []batch {
	parts := make([]batch, len(reqs))
	door.Abreast(len(parts), func(i int) {
		p := &parts[i]
		p.reqs, p.prefix = reqs[i:i+1], b.prefix
		rules := door.Rules{IsLoose: reqs[i].traits&loose != 0}
		err := door.Try(ctx, d.o.Store, rules, nil, func(t door.Turn) error {
			p.work(t)
			return nil
		})
		if err != nil {
			p.fail(err)
		}
	})
	for i := range parts {
		b.lookups, b.hits = b.lookups+parts[i].lookups, b.hits+parts[i].hits
		b.hasStoreFailed = b.hasStoreFailed || parts[i].hasStoreFailed
	}
	return parts
}
