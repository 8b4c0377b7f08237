package executor

import (
	"context"
	"hash/maphash"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/ring"
)

// group executes the first commands of a batch concurrently. The requests of its plain commands
// reach the store together with those of other connections, and need neither a goroutine nor a
// context unless they fail. It implements frontend.Group.
type group struct {
	x     *Executor
	ctx   context.Context
	batch frontend.Batch
	width int
	began time.Time

	commands []frontend.Command // those that the batch has returned; not all of them may run
	errs     []error            // of the commands that run
	buffers  []*plainCommand
	plain    []*plainCommand // a prefix of buffers
	others   []int           // the indexes of the commands that are not plain
	tags     map[uint64]bool // the hashes of their tags; a collision only postpones a command

	pending atomic.Int32    // requests without a response
	waiter  frontend.Waiter // nil until the requests are queued
	blocked *blockedWaiter
}

// groupPool keeps idle connections from holding the buffers of a group.
var groupPool = sync.Pool{New: func() any { return &group{blocked: new(blockedWaiter)} }}

// blockedWaiter is the frontend.Waiter of a connection that has its own goroutine.
type blockedWaiter struct{ sync.WaitGroup }

func (w *blockedWaiter) Resume() { w.Done() }

func (x *Executor) newGroup(ctx context.Context, b frontend.Batch, width int) *group {
	g := groupPool.Get().(*group)
	g.x = x
	g.ctx = ctx
	g.batch = b
	g.width = width
	g.began = time.Now()
	return g
}

// release drops all references to commands and values. No request may be in flight.
func (g *group) release() {
	for _, p := range g.plain {
		p.reset()
	}
	clear(g.commands)
	clear(g.errs)
	if len(g.tags) > frontend.MaxPipeline {
		g.tags = nil
	}
	clear(g.tags)
	*g = group{commands: g.commands[:0], errs: g.errs[:0], buffers: g.buffers,
		others: g.others[:0], tags: g.tags, blocked: g.blocked}
	groupPool.Put(g)
}

// command returns the command at index i, which is at most len(g.commands). The result is valid
// until the next call.
func (g *group) command(i int) *frontend.Command {
	if i == len(g.commands) {
		g.commands = append(g.commands, g.batch.Command(i))
	}
	return &g.commands[i]
}

// choose selects at least one command. It stops at the second command on a hash tag, because those
// must take effect in the order sent.
func (g *group) choose() {
	n := min(g.batch.Len(), max(g.width, frontend.MaxConcurrent), frontend.MaxTogether)
	for i := 0; i < n && len(g.others) < frontend.MaxConcurrent; i++ {
		c := g.command(i)
		runsAlone := n == 1 || g.x.mayAccessAnyKey(c)
		isIndependent := !runsAlone && (c.Options.IsUnordered || g.addTags(c.Keys))
		if i > 0 && !isIndependent {
			return
		}
		g.add(i)
		if runsAlone {
			return
		}
	}
}

var tagSeed = maphash.MakeSeed()

// addTags records the hash tags of a command, and reports whether no earlier command has one.
func (g *group) addTags(keys [][]byte) bool {
	for _, key := range keys {
		if g.tags[maphash.Bytes(tagSeed, ring.Tag(key))] {
			return false
		}
	}
	if g.tags == nil {
		g.tags = map[uint64]bool{}
	}
	for _, key := range keys {
		g.tags[maphash.Bytes(tagSeed, ring.Tag(key))] = true
	}
	return true
}

// add includes the command at index i, and builds its request if it is plain.
func (g *group) add(i int) {
	g.errs = append(g.errs, nil)
	if c := &g.commands[i]; c.Options.IsPlain && len(c.Keys) == 1 {
		n := len(g.plain)
		if n == len(g.buffers) {
			g.buffers = append(g.buffers, newPlainCommand(g))
		}
		if g.buffers[n].prepare(i) {
			g.plain = g.buffers[:n+1]
			return
		}
		g.buffers[n].reset() // it may hold a copy of a large value
	}
	g.others = append(g.others, i)
}

// Start implements frontend.Group.
func (g *group) Start(w frontend.Waiter) { g.enqueue(w) }

// enqueue reports whether the queue was empty. If it was not, a call of Submit is due already.
func (g *group) enqueue(w frontend.Waiter) (isFirst bool) {
	g.waiter = w
	g.pending.Store(int32(len(g.plain)))
	q := &g.x.queue
	q.mu.Lock()
	defer q.mu.Unlock()
	isFirst = len(q.requests) == 0
	for _, p := range g.plain {
		q.requests = append(q.requests, &p.request)
	}
	return isFirst
}

// maxLoopBytes limits the values that TryFinish formats, because other connections wait meanwhile.
const maxLoopBytes = 64 << 10

// TryFinish implements frontend.Group.
func (g *group) TryFinish() bool { return g.bytesRead() <= maxLoopBytes && len(g.settle()) == 0 }

// settle completes the commands that need not wait any longer, and returns the others.
func (g *group) settle() (rest []*plainCommand) {
	for _, p := range g.plain {
		if !p.isFinished {
			p.isFinished = p.tryFinish()
		}
		if !p.isFinished {
			rest = append(rest, p)
		}
	}
	return rest
}

func (g *group) bytesRead() (n int) {
	for _, p := range g.plain {
		n += len(p.key.was.Value)
	}
	return n
}

// Finish implements frontend.Group. It also sends the requests, unless Start has done so.
func (g *group) Finish() (next int) {
	if len(g.others) == 0 {
		g.runPlain()
	} else {
		frontend.Concurrently(len(g.others)+min(len(g.plain), 1), g.runTask)
	}
	return g.complete(g.bytesRead())
}

// complete ends the group, whose commands have read the given amount of data. It returns the next
// width. The size of a value is unknown until it has been read, so the width grows in steps, and
// only as far as values like the last ones fit in half a batch.
func (g *group) complete(bytesRead int) (next int) {
	const growth = 4
	size := max(bytesRead, g.batch.Complete(g.errs), 1)
	fitting := max(len(g.errs)*(frontend.MaxBatchBytes/2)/size, 1)
	next = min(fitting, growth*g.width, frontend.MaxPipeline)
	g.release()
	return next
}

// runTask runs one of the other commands. The last task is for all plain commands.
func (g *group) runTask(task int) {
	if task == len(g.others) {
		g.runPlain()
		return
	}
	i := g.others[task]
	g.errs[i] = g.x.execute(g.ctx, &g.commands[i])
}

func (g *group) runPlain() {
	if g.waiter == nil {
		g.blocked.Add(1)
		if g.enqueue(g.blocked) {
			runtime.Gosched() // lets other connections with input add their requests
			g.x.Submit()
		}
		g.blocked.Wait()
	}
	if rest := g.settle(); len(rest) > 0 {
		frontend.Concurrently(len(rest), func(i int) { rest[i].err = rest[i].finish() })
	}
	for _, p := range g.plain {
		g.errs[p.index] = p.err
	}
}

// requestQueue holds the requests of all connections until the next Submit.
type requestQueue struct {
	mu       sync.Mutex
	requests []*frontend.Request
	unused   []*frontend.Request // an empty buffer, or nil
}

// Submit passes the requests of all started groups to the store as one batch. It does not block,
// and concurrent calls process their batches in parallel.
func (x *Executor) Submit() {
	q := &x.queue
	q.mu.Lock()
	requests := q.requests
	q.requests = q.unused
	q.unused = nil
	q.mu.Unlock()
	if len(requests) > 0 {
		x.store.Start(requests)
	}
	clear(requests)
	q.mu.Lock()
	q.unused = requests[:0]
	q.mu.Unlock()
}
