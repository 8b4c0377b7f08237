package script

import (
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
)

// Scripts are classed by the work that they have done so far, as quick, medium or slow. A quick
// script runs at once. The others must wait for admission, which limits how many of them run at a
// time; see admission.go.

// Host connects a script to the store.
type Host interface {
	// Call executes a command and returns its reply in RESP2 or RESP3. The reply may be an error
	// reply, and is valid until the next call. Call must not modify args. An error aborts the
	// script. The parameter memory is nil for a quick script under a lock. Such a script runs only
	// briefly, which already limits what its commands can allocate.
	Call(args [][]byte, isResp3 bool, memory Memory) (reply []byte, err error)
	// Allows reports whether the user may execute a command, and whether the command is valid.
	Allows(args [][]byte) (isAllowed, isValid bool)
	// Confirm is called when a script that has no lock rises to a higher class. An error aborts the
	// script, which may be busy only because it has read values that never existed together.
	Confirm() error
}

// Memory is the memory account of a script.
type Memory interface {
	// Hold charges for memory that the host keeps until the script ends, such as buffered writes,
	// or refunds it if bytes is negative. It may wait for admission. After it has returned false,
	// the script is aborted when the current call returns.
	Hold(bytes int) bool
}

// Invocation is one execution of a script.
type Invocation struct {
	Script     *Script
	Keys, Args [][]byte
	Host       Host
	Reply      *resp.Writer
	// Usage accumulates the usage of the scripts of one transaction, which share the time limit.
	Usage *Usage
	// IsLocked is set if the caller holds the store's lock or runs on an event loop, so that other
	// clients wait for the script. All scripts of the transaction together may then do only the
	// work of one quick script (see class), and fail with ErrSlow beyond that.
	IsLocked bool
	// MayBlock raises the budget under a lock to that of a medium script.
	MayBlock bool
	// Meter reserves the memory of the script. If it is short, Run returns memory.ErrShort.
	Meter *memory.Meter
}

// Usage is the work that scripts have done. A step is about one instruction.
type Usage struct {
	steps int64
	time  time.Duration
}

// IsSlow reports whether the scripts have taken more steps than those of a medium script. It
// ignores their time, which also depends on the load of the machine.
func (u *Usage) IsSlow() bool { return u.steps > mediumSteps }

// Error is an error reply. A script that ends with an Error must have no effect.
type Error string

func (e Error) Error() string { return string(e) }

// LimitError ends a script that Redis would have run to its end. It has no error code.
type LimitError string

func (e LimitError) Error() string { return string(e) }

const (
	errTime   LimitError = "the script has exceeded its time limit; nothing was written"
	errKilled LimitError = "Script killed by user with SCRIPT KILL; nothing was written"
	errStack  LimitError = "the script has exceeded its stack limit of 1,000 levels or 65,536 " +
		"values; nothing was written"
)

// errMemory returns the error of a script that has exceeded Limits.Bytes.
func (e *Engine) errMemory() LimitError {
	return LimitError(fmt.Sprintf("the script has exceeded its memory limit of %d MiB; "+
		"nothing was written", e.limits.Bytes>>20))
}

// ErrSlow aborts an invocation that has used up its budget under a lock. The caller should
// discard its effects and repeat it without the lock.
var ErrSlow = errors.New("the script is too slow to run under a lock")

// ErrBusy aborts a script that was not admitted in time.
var ErrBusy = errors.New("too many slow scripts are running")

// Limits bound each script.
type Limits struct {
	Time  time.Duration // also the longest wait for admission
	Bytes int64
}

// DefaultLimits are the limits of a node.
var DefaultLimits = Limits{Time: 2 * time.Second, Bytes: 64 << 20}

// machineBytes is the memory of an interpreter. Run does not reserve it under a lock or on an event
// loop, because only a few scripts can run there at a time.
const machineBytes = 160 << 10

// Engine compiles, caches and runs scripts. It is safe for concurrent use.
type Engine struct {
	Cache
	limits    Limits
	machines  sync.Pool
	admission *admission
	kills     atomic.Uint32 // the number of calls of Kill
}

// NewEngine returns an engine with an empty cache.
func NewEngine(limits Limits) *Engine {
	e := &Engine{limits: limits, admission: newAdmission(limits.Time)}
	e.SetMaxBytes(limits.Bytes)
	e.machines.New = func() any { return newMachine(e) }
	return e
}

// Run executes a script and writes its reply. If the script raises an error of its own, that is the
// reply, and Run returns nil. If Run returns an error, the caller must discard the reply and the
// effects of the script's commands.
func (e *Engine) Run(in Invocation) error {
	if in.Meter == nil {
		in.Meter = new(memory.Meter)
	}

	in.Meter.Script = 0
	if !in.IsLocked {
		in.Meter.Script = machineBytes
	}
	if !in.Meter.Cover() { // reserves the memory without waiting
		return memory.ErrShort
	}

	m := e.machines.Get().(*machine)
	err := m.run(in)
	if m.reset() {
		e.machines.Put(m)
	}
	return err
}

// Load compiles a script and caches it. Compiling a text longer than quickText is too much work for
// a quick script, and so needs admission.
func (e *Engine) Load(text []byte, meter *memory.Meter) (*Script, error) {
	s, err := e.Add(text)
	if err != nil || s.compiled.Load() != nil {
		return s, err
	}
	if len(text) > quickText {
		if !e.admission.enter(medium) {
			return nil, ErrBusy
		}
		defer e.admission.leave(medium)
	}
	_, err = e.compile(s, meter)
	return s, err
}

// Kill aborts the medium and the slow scripts, and reports whether there were any.
func (e *Engine) Kill() bool {
	isBusy := !e.admission.isIdle()
	e.kills.Add(1)
	return isBusy
}
