package script

import (
	"reflect"
	"unsafe"

	lua "github.com/yuin/gopher-lua"
)

// The API of gopher-lua neither reveals the layout of a table, nor lets a protected call close the
// right upvalues. This file has the only accesses to its unexported fields. Their names and types
// are verified at startup, so an incompatible version fails every test.
//
// An upvalue is a local variable that a closure has captured. It is open while it refers to the
// variable's slot on the stack. Closing it copies the value out, which must happen before that slot
// is reused.

// field is the offset of a field of type F in a struct of type S.
type field[S, F any] uintptr

func fieldOf[S, F any](name string) field[S, F] {
	return field[S, F](offsetOf(reflect.TypeFor[S](), name, reflect.TypeFor[F]()))
}

func offsetOf(in reflect.Type, name string, want reflect.Type) uintptr {
	f, ok := in.FieldByName(name)
	if !ok || f.Type != want {
		panic("gopher-lua has no field " + name + " of type " + want.String())
	}
	return f.Offset
}

func (f field[S, F]) of(s *S) *F { return (*F)(unsafe.Add(unsafe.Pointer(s), uintptr(f))) }

var (
	tableArray     = fieldOf[lua.LTable, []lua.LValue]("array")
	tableStrings   = fieldOf[lua.LTable, map[string]lua.LValue]("strdict")
	tableKeys      = fieldOf[lua.LTable, []lua.LValue]("keys") // includes deleted keys
	tableOthers    = fieldOf[lua.LTable, map[lua.LValue]lua.LValue]("dict")
	tablePositions = fieldOf[lua.LTable, map[lua.LValue]int]("k2i") // in tableKeys
	openUpvalues   = fieldOf[lua.LState, *lua.Upvalue]("uvcache")
	upvalueNext    = fieldOf[lua.Upvalue, *lua.Upvalue]("next")
	upvalueIndex   = fieldOf[lua.Upvalue, int]("index")
	// Unless this field is set, an error closes the upvalues of all frames, including those that
	// continue after pcall. Their variables would then be detached from their closures.
	keepsUpvalues = fieldOf[lua.LState, bool]("hasErrorFunc")
)

// stackOf returns the value stack of a state and the index of its top.
func stackOf(l *lua.LState) (values *[]lua.LValue, top *int) {
	registry := reflect.ValueOf(l).Elem().FieldByName("reg")
	address := func(name string, want reflect.Type) unsafe.Pointer {
		return unsafe.Add(registry.UnsafePointer(), offsetOf(registry.Type().Elem(), name, want))
	}
	return (*[]lua.LValue)(address("array", reflect.TypeFor[[]lua.LValue]())),
		(*int)(address("top", reflect.TypeFor[int]()))
}

// callFrame represents gopher-lua's unexported type of that name.
type callFrame struct{}

var (
	frameField, _ = reflect.TypeFor[lua.LState]().FieldByName("currentFrame")
	frameOf       = field[lua.LState, *callFrame](frameField.Offset)
	frameFunction = frameFieldOf[*lua.LFunction]("Fn")
	frameNextPC   = frameFieldOf[int]("Pc")
	frameBase     = frameFieldOf[int]("LocalBase")
	frameIndex    = frameFieldOf[int]("Idx")
)

func frameFieldOf[F any](name string) field[callFrame, F] {
	return field[callFrame, F](offsetOf(frameField.Type.Elem(), name, reflect.TypeFor[F]()))
}

// currentFrame returns the running Lua function, the index of its current instruction, and the
// stack index of its first register.
func currentFrame(l *lua.LState) (proto *lua.FunctionProto, pc, base int) {
	frame := *frameOf.of(l)
	return (*frameFunction.of(frame)).Proto, *frameNextPC.of(frame) - 1, *frameBase.of(frame)
}

// callDepth returns the number of calls below the running function.
func callDepth(l *lua.LState) int {
	if frame := *frameOf.of(l); frame != nil {
		return *frameIndex.of(frame)
	}
	return 0
}

// closeUpvalues closes the upvalues at and above a stack index. Their list is sorted by index.
func closeUpvalues(l *lua.LState, from int) {
	link := openUpvalues.of(l)
	for *link != nil && *upvalueIndex.of(*link) < from {
		link = upvalueNext.of(*link)
	}
	for u := *link; u != nil; u = *upvalueNext.of(u) {
		u.Close()
	}
	*link = nil
}

// addressOf identifies the memory of a string.
func addressOf(s lua.LString) *byte { return unsafe.StringData(string(s)) }

// staleUpvalue returns the upvalue that followed u when u was closed, which u keeps alive.
func staleUpvalue(u *lua.Upvalue) **lua.Upvalue { return upvalueNext.of(u) }
