package script

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	lua "github.com/yuin/gopher-lua"
)

const (
	maxCallDepth      = 1000
	initialStackSlots = 512
	maxStackSlots     = 64 << 10
)

// builtin is a library function. It takes its arguments from the stack, pushes its results, and
// returns their number.
type builtin func(m *machine) int

type library map[string]builtin

// machine is an interpreter: a state of gopher-lua with the libraries of this package. It runs one
// script at a time, and is pooled between scripts.
//
// Errors unwind the Go stack as panics. A script can catch those of raise and throw with pcall. It
// cannot catch those of abort, which records a fatal error that every protected call passes on.
//
// The machine limits the time and memory of a script: step counts work, charge counts memory, check
// enforces the limits, and promote moves the script to a more expensive class; see limits.go.
type machine struct {
	engine   *Engine
	state    *lua.LState
	stack    *[]lua.LValue // the value stack of the state
	top      *int          // the index of the first free slot in stack
	globals  *lua.LTable   // _G
	readOnly map[*lua.LTable]bool
	noMeta   *lua.LTable    // the metatable of libraries, which scripts see as nil
	guard    *lua.LFunction // calls guardedCall; see protect
	probe    *lua.LFunction // does nothing; see protect
	main     *lua.LFunction // calls runScript
	next     *lua.LFunction // the iterator of pairs
	nextItem *lua.LFunction // the iterator of ipairs
	null     *lua.LUserData // cjson.null

	execution
}

// execution is the state of a machine that belongs to one invocation.
type execution struct {
	Invocation
	meter           // the time and memory that the script has used; see limits.go
	fatal     error // set once the script has been aborted
	errorLine int   // where the last error was raised
	isResp3   bool
	random    rand48
	json      jsonOptions

	identities *lua.LTable // see identify
}

func newMachine(e *Engine) *machine {
	l := lua.NewState(lua.Options{SkipOpenLibs: true, CallStackSize: maxCallDepth,
		RegistrySize: initialStackSlots, RegistryMaxSize: maxStackSlots, RegistryGrowStep: 4096})
	m := &machine{engine: e, state: l, globals: l.Env, noMeta: l.CreateTable(0, 0),
		readOnly: map[*lua.LTable]bool{}, null: l.NewUserData()}
	m.stack, m.top = stackOf(l)
	l.SetContext(&instructionHook{context.Background(), m})

	m.guard = m.wrap((*machine).guardedCall)
	m.main = m.wrap((*machine).runScript)
	m.probe = m.wrap(func(*machine) int { return 0 })
	m.next = m.wrap(baseNext)
	m.nextItem = m.wrap(baseNextItem)

	text := m.newLibrary(stringLibrary, nil)
	redis := m.newLibrary(redisLibrary, redisConstants)
	m.fill(m.globals, baseLibrary, map[string]lua.LValue{
		"_G": m.globals, "_VERSION": lua.LString("Lua 5.1"), "next": m.next,
		"string": text, "redis": redis, "server": redis,
		"table": m.newLibrary(tableLibrary, nil), "math": m.newLibrary(mathLibrary, mathConstants),
		"cjson": m.newLibrary(jsonLibrary, map[string]lua.LValue{"null": m.null}),
		"bit":   m.newLibrary(bitLibrary, nil), "struct": m.newLibrary(structLibrary, nil),
		"cmsgpack": m.newLibrary(msgpackLibrary, nil),
	})
	m.globals.Metatable = m.newLibrary(library{"__index": missingGlobal}, nil)
	m.noMeta.Metatable = m.noMeta
	m.readOnly[m.globals] = true
	m.readOnly[m.noMeta] = true

	// The environment of a script is a separate table, which falls back on the globals for reads.
	// It contains only the operators (operators.go), whose names a script cannot spell. Every
	// assignment to a global is therefore to a new field, which __newindex refuses.
	l.Env = l.NewTable()
	m.fill(l.Env, operators, nil)
	l.Env.Metatable = m.newLibrary(library{"__newindex": modifyReadOnly},
		map[string]lua.LValue{"__index": m.globals})

	l.SetMetatable(lua.LString(""),
		m.newLibrary(library{"__unm": negate}, map[string]lua.LValue{"__index": text}))
	for _, v := range []lua.LValue{lua.LNil, lua.LFalse} {
		l.SetMetatable(v, m.newLibrary(typeErrors(), nil))
	}
	return m
}

func (m *machine) wrap(fn builtin) *lua.LFunction {
	return m.state.NewFunction(func(*lua.LState) int { return fn(m) })
}

// newLibrary returns a read-only table with the functions and the constants.
func (m *machine) newLibrary(functions library, constants map[string]lua.LValue) *lua.LTable {
	t := m.state.CreateTable(0, len(functions)+len(constants))
	m.fill(t, functions, constants)
	t.Metatable = m.noMeta
	m.readOnly[t] = true
	return t
}

func (m *machine) fill(t *lua.LTable, functions library, constants map[string]lua.LValue) {
	for _, name := range sortedKeys(functions) { // the order of pairs must not vary
		t.RawSetString(name, m.wrap(functions[name]))
	}
	for _, name := range sortedKeys(constants) {
		t.RawSetString(name, constants[name])
	}
}

// isReadOnly reports whether scripts must not modify t. Every read-only table has a metatable, so
// most tables need no lookup in the map.
func (m *machine) isReadOnly(t *lua.LTable) bool { return t.Metatable != lua.LNil && m.readOnly[t] }

// run executes one invocation, and returns its fatal error, if any.
func (m *machine) run(in Invocation) error {
	// The limits are checked when fuel, a number of steps, runs out; see meter in limits.go.
	m.execution = execution{Invocation: in, json: defaultJSONOptions, meter: meter{
		fuel: checkInterval, began: time.Now(), measureAt: m.engine.limits.Bytes / 4}}

	m.state.Push(m.main)
	failure := m.protect(0, lua.LNil)
	if failure != nil && m.fatal == nil {
		in.Reply.Error(m.describe(failure))
	}

	m.engine.admission.leave(m.admitted)
	in.Usage.steps += m.steps + checkInterval - m.fuel
	in.Usage.time += time.Since(m.began) - m.inHost
	return m.fatal
}

// runScript compiles the script if necessary, calls it and writes its reply. It runs as a protected
// call, because each of these steps can exceed a limit.
func (m *machine) runScript() int {
	m.check()
	proto := m.Script.compiled.Load()
	if proto == nil {
		if len(m.Script.Text) > quickText {
			m.promote(medium)
		}
		var err error
		proto, err = m.engine.compile(m.Script, m.Meter)
		if err != nil {
			m.abort(err)
		}
	}

	m.globals.RawSetString("KEYS", m.stringList(m.Keys))
	m.globals.RawSetString("ARGV", m.stringList(m.Args))
	m.writeReply(m.call(m.state.NewFunctionFromProto(proto)), 0)
	return 0
}

// reset drops all references to the last invocation, and reports whether the machine can be reused.
func (m *machine) reset() bool {
	// The call frames that a larger script has left in the state may still refer to much memory, so
	// its machine is dropped. A script is small if it has neither grown the stack nor left the
	// cheapest class, quick; see admission.go. A fatal error also drops the machine, except for
	// ErrSlow, which only asks the caller to repeat the script without its lock.
	wasSmall := len(*m.stack) == initialStackSlots && m.class == quick
	isReusable := wasSmall && (m.fatal == nil || m.fatal == ErrSlow)

	m.globals.RawSetString("KEYS", lua.LNil)
	m.globals.RawSetString("ARGV", lua.LNil)
	m.execution = execution{}
	clear(*m.stack)
	*m.top = 0
	return isReusable
}

// describe returns the error reply for a value that a script has raised.
func (m *machine) describe(failure lua.LValue) string {
	text := "ERR unknown error"
	if t, ok := failure.(*lua.LTable); !ok {
		text = "ERR " + plainString(failure)
	} else if s, ok := asString(t.RawGetString("err")); ok {
		text = s
	}
	const maxErrorBytes = 64 << 10
	return fmt.Sprintf("%s script: %s, on @%s:%d.", text[:min(len(text), maxErrorBytes)],
		m.Script.Hash, sourceName, m.errorLine)
}

// abort ends the script with an error that it cannot catch.
func (m *machine) abort(err error) {
	m.fatal = cmp.Or(m.fatal, err)
	throw(lua.LNil)
}

// throw raises a Lua error. The stack trace is preset because gopher-lua would otherwise build one,
// with a line for each tail call that was ever made.
func throw(v lua.LValue) {
	panic(&lua.ApiError{Type: lua.ApiErrorError, Object: v, StackTrace: "-"})
}

// raise raises a Lua error that begins with the current position.
func (m *machine) raise(format string, args ...any) {
	throw(lua.LString(m.position(1) + fmt.Sprintf(format, args...)))
}

// frame returns the source and the line of the Lua function at a level of the call stack, where 1
// is the innermost.
func (m *machine) frame(level int) (source string, line int) {
	for i := range maxCallDepth {
		d, ok := m.state.GetStack(i)
		if !ok {
			break
		}
		if _, err := m.state.GetInfo("Sl", d, nil); err == nil && d.CurrentLine > 0 {
			level--
			if level == 0 {
				return d.Source, d.CurrentLine
			}
		}
	}
	return "", 0
}

// position returns the prefix of an error message. As in Lua, it is empty if pcall has called the
// failing library function directly.
func (m *machine) position(level int) string {
	if caller, ok := m.state.GetStack(1); ok && level == 1 {
		current, _ := m.state.GetStack(0)
		failing, _ := m.state.GetInfo("f", current, nil)
		fn, _ := m.state.GetInfo("f", caller, nil)
		if fn == m.guard && failing.(*lua.LFunction).IsG {
			return ""
		}
	}
	if source, line := m.frame(level); line > 0 {
		return fmt.Sprintf("%s:%d: ", source, line)
	}
	return ""
}

// call calls a function and returns its first result.
func (m *machine) call(fn lua.LValue, args ...lua.LValue) lua.LValue {
	m.step(1)
	m.state.Push(fn)
	for _, a := range args {
		m.state.Push(a)
	}
	m.state.Call(len(args), 1)
	result := m.state.Get(-1)
	m.state.Pop(1)
	return result
}

// protect makes a protected call, which catches errors as Lua's pcall does. The stack must end with
// a function and its args arguments, and protect replaces them with the results. If the function
// fails, protect returns the error value, which handler has transformed unless it is LNil. The
// caller must then check m.fatal.
func (m *machine) protect(args int, handler lua.LValue) (failure lua.LValue) {
	// The function runs inside m.guard, which is guardedCall. If the call stack has no room for
	// that frame, it must overflow here, inside the enclosing guard, because PCall would build a
	// stack trace; see throw. Calling the empty function m.probe tests for that room.
	m.state.Push(m.probe)
	m.state.Call(0, 0)
	m.state.Insert(m.guard, m.state.GetTop()-args)
	err := m.state.PCall(args+1, lua.MultRet, nil)
	*keepsUpvalues.of(m.state) = true // PCall has cleared it; see keepsUpvalues
	if err == nil {
		return nil
	}

	e := err.(*lua.ApiError)
	if e.Type != lua.ApiErrorError { // guardedCall did not start
		m.fatal = cmp.Or(m.fatal, error(errStack))
	}
	if handler == lua.LNil || m.fatal != nil {
		return e.Object
	}

	m.chargeFailure(e.Object) // the handler may keep it
	top := m.state.GetTop()
	m.push(handler, e.Object)
	if m.protect(1, lua.LNil) != nil {
		return lua.LString("error in error handling")
	}
	m.state.SetTop(top + 1)
	return m.state.Get(-1)
}

// chargeFailure accounts for an error that a script has caught. Messages are built without
// accounting, and may contain a string of the script.
func (m *machine) chargeFailure(failure lua.LValue) {
	m.step(stepsPerCall)
	if s, ok := failure.(lua.LString); ok {
		m.charge(stringBytes + int64(len(s)))
	}
}

// guardedCall is the outermost frame of a protected call. It handles an error before PCall unwinds
// the Lua frames, because it needs them to find the line of the error and to close their upvalues
// (see internals.go). A Go panic and a stack overflow become fatal errors.
func (m *machine) guardedCall() int {
	base := *m.top - m.state.GetTop()
	*keepsUpvalues.of(m.state) = true
	defer func() {
		fault := recover()
		if fault == nil {
			return
		}

		e, ok := fault.(*lua.ApiError)
		switch {
		case m.fatal != nil:
			// The script has already been aborted, and the first reason counts.
		case !ok:
			m.fatal = Error(fmt.Sprintf("ERR internal error in the script; nothing was written: %v",
				fault))
		case e.Type == lua.ApiErrorRun && isOverflow(e.Object):
			m.fatal = errStack
		default: // an error that the script may catch
			closeUpvalues(m.state, base)
			_, m.errorLine = m.frame(1)
			throw(e.Object)
		}

		*openUpvalues.of(m.state) = nil
		throw(lua.LNil)
	}()
	m.state.Call(m.state.GetTop()-1, lua.MultRet)
	return m.state.GetTop()
}

// isOverflow reports whether an error of the virtual machine means that a stack is full.
func isOverflow(message lua.LValue) bool {
	s, _ := message.(lua.LString)
	return strings.HasSuffix(string(s), " stack overflow") ||
		strings.HasSuffix(string(s), " registry overflow")
}
