package memcached

import (
	"slices"
	"sync"

	"kvd/cmd/kvd/internal/frontend"
)

// parts are the first n operations of a batch, each on one key; see part in remote.go. Their keys
// may be in different partitions, so a cluster runs them separately and concurrently. They are
// pooled so that idle connections hold none.
type parts struct {
	n   int
	all []*part // at least n
}

var partsPool = sync.Pool{New: func() any { return new(parts) }}

// Len implements frontend.Batch. The units are the keys of the first command if it has several, and
// otherwise the first commands with one key.
func (b *batch) Len() int {
	if n := len(b.reqs[0].keys); n > 1 {
		return min(n, frontend.MaxPipeline)
	}
	n := 1
	for n < len(b.reqs) && len(b.reqs[n].keys) == 1 {
		n++
	}
	return n
}

// Command implements frontend.Batch.
func (b *batch) Command(i int) frontend.Command {
	if b.parts == nil {
		b.parts = partsPool.Get().(*parts)
		clear(b.results)
		b.results = slices.Grow(b.results[:0], b.Len()) // the parts keep pointers into it
	}

	ps := b.parts
	if i == len(ps.all) {
		ps.all = append(ps.all, new(part))
	}

	ps.n = i + 1
	b.results = b.results[:i+1]
	q := &b.reqs[0]
	key := i
	isMultiKey := len(q.keys) > 1
	if !isMultiKey {
		q = &b.reqs[i]
		key = 0
	}

	p := ps.all[i]
	p.operation = &q.operation
	p.key = append(append(p.key, b.server.prefix...), q.keys[key]...)
	p.result = &b.results[i]
	p.meter.Reservation = b.meter.Reservation
	c := p.command()
	c.Options.IsKeyOfCommand = isMultiKey
	c.Options.IsUnordered = isMultiKey && q.verb == verbDelete
	return c
}

// Complete implements frontend.Batch.
func (b *batch) Complete(errs []error) (replyBytes int) {
	b.results = slices.Delete(b.results, len(errs), len(b.results))
	for i, err := range errs {
		b.results[i].err = err
	}
	b.format()
	return len(b.out) - b.start
}

func (ps *parts) release() {
	for _, p := range ps.all[:ps.n] {
		*p = part{key: frontend.Recycle(p.key)}
	}
	if len(ps.all) <= 2*frontend.MaxPipeline { // a pool is not part of the memory budget
		partsPool.Put(ps)
	}
}
