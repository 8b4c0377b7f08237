package script

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	lua "github.com/yuin/gopher-lua"
	"github.com/yuin/gopher-lua/parse"
)

const sourceName = "user_script"

// isGlobal reports whether scripts have a global variable of a name.
var isGlobal func(name string) bool

func init() {
	lua.CompatVarArg = false // the implicit table "arg" would escape accounting; see declareArg
	globals := sync.OnceValue(func() *lua.LTable { return newMachine(nil).globals })
	isGlobal = func(name string) bool {
		return name == "KEYS" || name == "ARGV" || globals().RawGetString(name) != lua.LNil
	}
}

// compile parses a Lua chunk, rewrites its syntax tree (instrument.go) and compiles it. It returns
// the code, and an estimate of its size in memory. The chunk must have passed survey, whose result
// the caller must have reserved.
func compile(source, name string) (proto *lua.FunctionProto, size int64, err error) {
	defer func() {
		if fault := recover(); fault != nil { // the instrumenter reports its errors in this way
			err = fmt.Errorf("%s:%v", name, fault)
		}
	}()

	// Deep nesting must not overflow the Go stack. The parser keeps its stack on the heap. The
	// compiler is recursive, but runs only after the instrumenter has checked the depth.
	chunk, err := parse.Parse(strings.NewReader(source), name)
	if e, ok := errors.AsType[*parse.Error](err); ok {
		if e.Pos.Line == parse.EOF {
			e.Pos.Line = strings.Count(source, "\n") + 1
			e.Token = "<eof>"
		}
		err = fmt.Errorf("%s:%d: %s near '%s'", name, e.Pos.Line, e.Message, abridge(e.Token))
	}

	if err != nil {
		return nil, 0, err
	}

	proto, err = lua.Compile(instrument(chunk), name)
	if e, ok := errors.AsType[*lua.CompileError](err); ok {
		err = fmt.Errorf("%s:%d: %s", name, e.Line, e.Message)
	}
	if err != nil {
		return nil, 0, err
	}
	return proto, int64(len(source)) + finish(proto), nil
}

// finish completes a compiled function and those nested in it, and returns their size in memory. It
// replaces the instructions that this package executes itself (see instructions.go), and releases
// the spare capacity that the compiler leaves, which is 16 KiB per function.
func finish(p *lua.FunctionProto) int64 {
	if len(p.DbgUpvalues) > maxUpvalues {
		panic(fmt.Sprintf("%d: a function has more than %d upvalues", p.LineDefined, maxUpvalues))
	}
	p.Code = divert(p.Code)
	p.DbgSourcePositions = slices.Clone(p.DbgSourcePositions)
	p.DbgCalls = slices.Clone(p.DbgCalls)
	p.Constants = slices.Clone(p.Constants)
	size := int64(1536 + 8*len(p.Code) + 64*(len(p.Constants)+len(p.DbgCalls)+len(p.DbgLocals)))
	for _, child := range p.FunctionPrototypes {
		size += finish(child)
	}
	return size
}
