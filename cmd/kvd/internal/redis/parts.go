package redis

import (
	"bytes"
	"slices"
	"sync"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
)

// parts are the first n commands of a batch, each as a batch of its own, so that a cluster can run
// them concurrently. They are pooled so that idle connections hold none.
//
// The executor calls batch.Command for each command, runs the parts, and then calls batch.Complete,
// which joins their replies in order. A MULTI (isTransaction) is not divided.
type parts struct {
	n   int
	all []*part // at least n
}

var partsPool = sync.Pool{New: func() any { return new(parts) }}

// part is a batch of one command, with buffers of its own.
type part struct {
	batch
	writer resp.Writer
	memory memory.Meter
	keys   [1][]byte
	do     func(t frontend.Txn) error // the method attempt, which is allocated only once
}

func newPart() *part {
	p := new(part)
	p.do = p.attempt
	return p
}

// assign makes p the command at index i of b.
func (p *part) assign(b *batch, i int) {
	p.memory = memory.Meter{Reservation: b.meter.Reservation}
	p.writer = resp.Writer{Out: p.writer.Out[:0], V3: b.w.V3, Memory: &p.memory}
	p.batch = batch{server: b.server, ctx: b.ctx, reqs: b.reqs[i : i+1], w: &p.writer,
		meter: &p.memory,
		call:  call{prefix: b.call.prefix, user: b.call.user, keyBuf: p.call.keyBuf}}
}

// command describes the part to the executor.
func (p *part) command() frontend.Command {
	r := &p.reqs[0]
	c := frontend.Command{Options: p.needs(), Do: p.do}
	if first, last := r.keys.span(r.args); first == last {
		p.keys[0] = append(append(p.keys[0][:0], p.call.prefix...), r.args[first]...)
		c.Keys = p.keys[:]
	} else {
		c.Keys = p.storeKeys()
	}

	// Remote lets the command run at the partition leader. WATCH, the only command with the option
	// IsLinearizable, records its result in the session, so it must run on this node.
	isScattered := r.flags&independent != 0 && !frontend.HaveOneTag(c.Keys)
	if !c.Options.IsLinearizable && !isScattered {
		c.Remote = &p.batch
	}
	if r.add != nil {
		c.Counter = p
	}
	// A write may set its keys without reading them, but one with the flag loose reads them first.
	if len(c.Keys) > 1 && (r.flags&writes == 0 || r.flags&loose != 0) {
		c.Options.Prefetch = c.Keys // the command reads all of them
	}
	return c
}

// Delta implements frontend.Counter.
func (p *part) Delta() (int64, error) { return p.reqs[0].add(p.reqs[0].args) }

// SetSum implements frontend.Counter.
func (p *part) SetSum(sum int64) {
	p.discardReplies()
	p.w.Int(sum)
}

// storeKeys returns the watched keys and the keys of the commands, as the store names them. It
// omits a key that repeats the one before.
func (b *batch) storeKeys() (keys [][]byte) {
	for _, w := range b.watched {
		keys = append(keys, w.key)
	}
	prefix := b.call.prefix
	var buffer []byte
	for i := range b.reqs {
		r := &b.reqs[i]
		first, last := r.keys.span(r.args)
		keys = slices.Grow(keys, last-first+1)
		for j := first; j <= last; j += r.keys.step {
			if n := len(keys); n == 0 || !bytes.Equal(keys[n-1][len(prefix):], r.args[j]) {
				size := len(prefix) + len(r.args[j])
				if size > cap(buffer) {
					const chunkBytes = 4 << 10
					buffer = make([]byte, 0, max(size, min(size*(last-j+1), chunkBytes)))
				}
				buffer = append(append(buffer, prefix...), r.args[j]...)
				keys = append(keys, buffer[:size:size])
				buffer = buffer[size:]
			}
		}
	}
	return keys
}

// Len implements frontend.Batch.
func (b *batch) Len() int {
	if b.isTransaction {
		return 1
	}
	return len(b.reqs)
}

// Command implements frontend.Batch. The first command writes directly to the buffer of the
// connection, which saves a copy of its reply.
func (b *batch) Command(i int) frontend.Command {
	if b.isTransaction {
		return b.multiCommand()
	}

	if b.parts == nil {
		b.parts = partsPool.Get().(*parts)
	}

	ps := b.parts
	if i == len(ps.all) {
		ps.all = append(ps.all, newPart())
	}

	ps.n = i + 1
	p := ps.all[i]
	p.assign(b, i)
	if i == 0 {
		p.w = b.w
		p.start = b.start
		p.meter = b.meter
	}
	c := p.command()
	c.Options.MayLeaveTag = c.Options.IsScript && len(b.reqs) > 1 && b.reqs[i].mayUseOtherKeys()
	return c
}

// Complete implements frontend.Batch.
func (b *batch) Complete(errs []error) (replyBytes int) {
	if b.isTransaction {
		b.completeMulti(errs[0])
		return len(b.w.Out) - b.start
	}

	b.done = len(errs)
	b.call.hits = 0
	b.call.misses = 0
	for i, err := range errs {
		p := b.parts.all[i]
		if err != nil {
			p.Fail(err)
			b.err = err
		}
		b.w.Out = append(b.w.Out, p.writer.Out...)
		p.writer.Out = frontend.Recycle(p.writer.Out) // its reservation now covers the copy
		b.failure = frontend.WorseFailure(b.failure, p.failure)
		b.call.hits += p.call.hits
		b.call.misses += p.call.misses
	}
	b.releaseParts()
	return len(b.w.Out) - b.start
}

// releaseParts undoes the calls of Command.
func (b *batch) releaseParts() {
	ps := b.parts
	b.parts = nil
	for _, p := range ps.all[:ps.n] {
		p.batch = batch{call: call{keyBuf: frontend.Recycle(p.call.keyBuf)}}
		p.memory = memory.Meter{}
		p.writer.Out = frontend.Recycle(p.writer.Out)
		p.keys[0] = frontend.Recycle(p.keys[0])
	}
	if len(ps.all) <= 2*frontend.MaxPipeline { // a pool is not part of the memory budget
		partsPool.Put(ps)
	}
}
