package script

import (
	"context"
	"time"

	lua "github.com/yuin/gopher-lua"

	"kvd/cmd/kvd/internal/frontend/memory"
)

// Estimates of the memory that values occupy.
const (
	stringBytes   = 32  // besides the contents
	slotBytes     = 24  // an element of an array, with a boxed number
	tableBytes    = 112 // an empty table
	hashBytes     = 512 // the empty hash part of a table
	entryBytes    = 112 // an entry of the hash part
	functionBytes = 64
	upvalueBytes  = 320 // a number in an upvalue keeps a block of 32 numbers alive
)

const (
	// checkInterval is the number of steps between two readings of the clock. It is small because
	// one instruction may compare or hash a large string.
	checkInterval = 32
	// Work is counted in steps, of about one instruction each.
	bytesPerStep = 32 // the bytes that a library function may process as one step
	stepsPerCall = 50 // the cost of a command or of a caught error
)

// meter accounts for the time and memory of one invocation. The machine that runs the script
// (machine.go) embeds both the meter and the Invocation, so the methods in this file use the fields
// of both.
//
// By what it has used, a script is in the
// class quick, medium or slow, and the last two must wait for admission; see admission.go. A script
// is under a lock (IsLocked) if other clients wait for it, because it holds the store's lock or
// runs on an event loop. The host is the Redis front end, which executes its commands.
//
// Every allocation is charged before it is made, and garbage stays charged until a measurement of
// the reachable values replaces the total. That happens only between instructions, when no Go
// function holds values that are not on the stack.
type meter struct {
	fuel     int64         // steps until the next check
	steps    int64         // up to the last check
	began    time.Time     // the origin of its running time; see tryPromote
	inHost   time.Duration // spent in the commands of a script that is not slow and has no lock
	class    class         // see admission.go
	admitted class         // the class whose semaphore the script holds; quick if none
	kills    uint32        // Engine.kills when the script ceased to be quick

	bytes     int64 // charged so far, including garbage
	pinned    int64 // the part of bytes that is not in Lua values, which measure thus cannot find
	reserved  int64 // in Invocation.Meter; at least bytes
	measureAt int64 // the value of bytes above which the next measurement is due

	stackBytes int // see reserveStacks
}

// instructionHook runs code before each instruction. gopher-lua has no such hook, but it calls the
// Done method of its context before each instruction, to check for cancellation.
type instructionHook struct {
	context.Context
	m *machine
}

func (h *instructionHook) Done() <-chan struct{} {
	m := h.m
	m.step(1)
	if m.bytes > m.measureAt {
		m.measure()
	}
	m.executeDiverted() // for the instructions that kvd implements itself; see instructions.go
	return nil
}

// step accounts for work, and aborts the script if it has run for too long.
func (m *machine) step(n int) {
	m.fuel -= int64(n)
	if m.fuel < 0 {
		m.check()
	}
}

// check enforces the time limit and SCRIPT KILL, and promotes a script that has exceeded the budget
// of its class. The scripts of one transaction share the time limit, and under a lock they also
// share the budget of the class.
func (m *machine) check() {
	m.steps += checkInterval - m.fuel
	m.fuel = checkInterval

	used := Usage{m.steps, time.Since(m.began) - m.inHost}
	earlier := *m.Usage // of the transaction's previous scripts
	limit := m.engine.limits.Time
	if m.IsLocked {
		used = Usage{used.steps + earlier.steps, used.time + earlier.time}
	}

	// The time limit applies only once a script has been admitted to a class above quick, unless
	// the earlier scripts of the transaction have used it up. A script under a lock is never
	// admitted, so none of these cases applies to it. The budget of its class stops it instead, in
	// promote.
	switch {
	case !m.IsLocked && earlier.time > limit, m.admitted != quick && earlier.time+used.time > limit:
		m.abort(errTime)
	case m.admitted != quick && m.kills != m.engine.kills.Load():
		m.abort(errKilled)
	}
	m.reserveStacks(callDepth(m.state))
	m.promote(classOf(used))
}

// promote raises the class of the script to at least c.
func (m *machine) promote(c class) {
	if err := m.tryPromote(c); err != nil {
		m.abort(err)
	}
}

// tryPromote is promote that returns its error. Under a lock, a script cannot wait for admission,
// so it fails with ErrSlow unless it may stay there; see Invocation.MayBlock. Otherwise the script
// gives up its place in the old class, and waits for one in the new class.
func (m *machine) tryPromote(c class) error {
	switch {
	case c <= m.class:
		return nil
	case m.IsLocked && (c == slow || !m.MayBlock):
		return ErrSlow
	case m.IsLocked: // the lock admits only one script
		m.class = c
		return nil
	}

	if m.class == quick { // the time limit begins here
		c = medium // even if the process has been stalled for longer than mediumTime
		m.kills = m.engine.kills.Load()
		m.began = time.Now()
		m.inHost = 0
	}

	m.engine.admission.leave(m.admitted)
	m.admitted = quick
	queued := time.Now()
	if err := m.Host.Confirm(); err != nil {
		return err
	}
	if !m.engine.admission.enter(c) {
		return ErrBusy
	}

	m.class = c
	m.admitted = c
	m.began = m.began.Add(time.Since(queued)) // the wait does not count as running time
	return nil
}

// charge accounts for an allocation that is about to be made.
func (m *machine) charge(bytes int64) {
	if err := m.tryCharge(bytes); err != nil {
		m.abort(err)
	}
	m.step(int(bytes / bytesPerStep))
}

func (m *machine) tryCharge(bytes int64) error {
	m.bytes += bytes
	if m.bytes > m.engine.limits.Bytes {
		return m.engine.errMemory()
	}

	if m.bytes > quickBytes {
		if err := m.tryPromote(medium); err != nil {
			return err
		}
	}

	if m.bytes > m.reserved {
		more := max(m.bytes-m.reserved, m.reserved/16, 1<<10)
		m.reserved += more
		m.Meter.Script += int(more)
		if !m.Meter.Cover() {
			return memory.ErrShort
		}
	}
	return nil
}

// reserveBriefly reserves memory of the node that is freed before the script continues. It does not
// count toward the limit of the script.
func (m *machine) reserveBriefly(bytes int) {
	if !m.Meter.Use(bytes) {
		m.abort(memory.ErrShort)
	}
	m.Meter.Data -= bytes
}

// reserveStacks reserves the memory by which the stacks have outgrown those of a new interpreter.
// They have limits of their own, and so do not count toward that of the script. But any number of
// scripts may keep them while they wait for admission or for the store.
func (m *machine) reserveStacks(depth int) {
	const (
		stackSlotBytes = 16
		levelBytes     = 1 << 10 // of the Go stack, which doubles when it grows
		freeLevels     = 32
	)
	needed := stackSlotBytes*(len(*m.stack)-initialStackSlots) + levelBytes*max(depth-freeLevels, 0)
	if needed <= m.stackBytes {
		return
	}
	m.Meter.Script += needed - m.stackBytes
	m.stackBytes = needed
	if !m.Meter.Cover() {
		m.abort(memory.ErrShort)
	}
}

// descend accounts for a level of recursion in a library function.
func (m *machine) descend(depth int) {
	const interval = 32
	if depth%interval == interval-1 {
		m.reserveStacks(callDepth(m.state) + depth)
	}
}

// Hold implements Memory. Unlike charge, it only records a failure and does not panic, because the
// host is in the middle of a command.
func (m *machine) Hold(bytes int) bool {
	if m.fatal == nil {
		m.pinned += int64(bytes)
		m.fatal = m.tryCharge(int64(bytes))
	}
	return m.fatal == nil
}

// chargeScan accounts for one pass over a string.
func (m *machine) chargeScan(s string) { m.step(len(s) / bytesPerStep) }

// measure replaces the charged memory with the size of the reachable values.
func (m *machine) measure() {
	c := census{m: m, seen: map[any]bool{}}
	c.add(m.globals.RawGetString("KEYS"))
	c.add(m.globals.RawGetString("ARGV"))
	if m.identities != nil { // the objects that tostring has numbered; see identify in lib_base.go
		c.add(m.identities)
	}
	for _, v := range *m.stack {
		c.add(v)
	}

	for len(c.pending) > 0 {
		last := len(c.pending) - 1
		v := c.pending[last]
		c.pending = c.pending[:last]
		c.visit(v)
	}

	limit := m.engine.limits.Bytes
	m.bytes = c.bytes + m.pinned
	// Measure again after a quarter of the remaining memory, but at least 1/16 of the limit.
	m.measureAt = m.bytes + max((limit-m.bytes)/4, limit/16)
	m.charge(0) // checks the new total against the limits
}

// census adds up the sizes of the reachable values, as the mark phase of a garbage collector would.
// It is not recursive, because tables nest to any depth.
type census struct {
	m       *machine
	seen    map[any]bool
	pending []lua.LValue
	bytes   int64
}

func (c *census) isNew(address any) bool {
	wasSeen := c.seen[address]
	c.seen[address] = true
	return !wasSeen
}

func (c *census) add(value lua.LValue) {
	c.m.step(1)
	switch v := value.(type) {
	case lua.LString:
		// Substrings are always copied, so equal addresses mean the same string.
		const small = 64
		c.bytes += stringBytes
		if len(v) <= small || c.isNew(addressOf(v)) {
			c.bytes += int64(len(v))
		}
	case *lua.LTable, *lua.LFunction:
		if c.isNew(v) {
			c.pending = append(c.pending, v)
		}
	}
}

func (c *census) visit(value lua.LValue) {
	switch v := value.(type) {
	case *lua.LTable:
		if c.m.isReadOnly(v) {
			return
		}
		c.bytes += sizeOfTable(v)
		c.add(v.Metatable)
		for _, element := range *tableArray.of(v) {
			c.add(element)
		}
		for _, key := range *tableKeys.of(v) {
			c.add(key)
			c.add(v.RawGetH(key))
		}

	case *lua.LFunction:
		c.bytes += functionBytes
		for _, u := range v.Upvalues {
			c.bytes += slotBytes
			if u != nil && c.isNew(u) {
				c.bytes += upvalueBytes
				c.add(u.Value())
				if u.IsClosed() {
					*staleUpvalue(u) = nil // it would keep memory alive that is not counted
				}
			}
		}
	}
}

// sizeOfTable returns the size of a table without the strings and objects that it refers to.
func sizeOfTable(t *lua.LTable) int64 {
	size := tableBytes + slotBytes*int64(cap(*tableArray.of(t)))
	if keys := *tableKeys.of(t); keys != nil {
		size += hashBytes + entryBytes*int64(max(len(keys), hashSize(t)/2))
	}
	return size
}

// buffer builds a string and charges for its memory.
type buffer struct {
	m    *machine
	data []byte
}

func (b *buffer) reserve(n int) {
	if need := len(b.data) + n; need > cap(b.data) {
		size := max(need, cap(b.data)+cap(b.data)/2, 64)
		b.m.charge(int64(size - cap(b.data)))
		b.data = append(make([]byte, 0, size), b.data...)
	}
}

func (b *buffer) write(s string) {
	b.reserve(len(s))
	b.data = append(b.data, s...)
}

func (b *buffer) writeByte(c byte) {
	b.reserve(1)
	b.data = append(b.data, c)
}

func (b *buffer) value() lua.LValue {
	b.m.charge(stringBytes + int64(len(b.data)))
	return lua.LString(b.data)
}

// whilePinned calls fn, which runs Lua code. That may cause a measurement, which cannot find the
// buffer, so its memory counts as pinned meanwhile; see meter.
func (b *buffer) whilePinned(fn func()) {
	size := int64(cap(b.data))
	b.m.pinned += size
	defer func() { b.m.pinned -= size }()
	fn()
}
