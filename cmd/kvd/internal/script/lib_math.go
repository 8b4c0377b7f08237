package script

import (
	"fmt"
	"math"
	"math/bits"
	"math/rand/v2"

	lua "github.com/yuin/gopher-lua"
)

// This file implements the Lua libraries math and bit. Each function is a builtin (see machine.go):
// it takes its arguments from the Lua stack, numbered from 1, pushes its results, and returns their
// number. GetTop is the number of arguments.

var mathConstants = map[string]lua.LValue{
	"pi": lua.LNumber(math.Pi), "huge": lua.LNumber(math.Inf(1)),
}

var mathLibrary = library{
	"abs": unary(math.Abs), "ceil": unary(math.Ceil), "floor": unary(math.Floor),
	"sqrt": unary(math.Sqrt), "exp": unary(math.Exp), "log": unary(math.Log),
	"sin": unary(math.Sin), "cos": unary(math.Cos), "tan": unary(math.Tan),
	"asin": unary(math.Asin), "acos": unary(math.Acos), "atan": unary(math.Atan),
	"sinh": unary(math.Sinh), "cosh": unary(math.Cosh), "tanh": unary(math.Tanh),
	"atan2": dyadic(math.Atan2), "fmod": dyadic(math.Mod), "mod": dyadic(math.Mod),
	"pow": dyadic(math.Pow), "log10": unary(log10), "random": mathRandom,
	"deg": unary(func(n float64) float64 { return n / (math.Pi / 180) }),
	"rad": unary(func(n float64) float64 { return n * (math.Pi / 180) }),
	"max": extreme(func(a, b float64) bool { return a > b }),
	"min": extreme(func(a, b float64) bool { return a < b }),
	"ldexp": func(m *machine) int {
		return m.push(lua.LNumber(math.Ldexp(m.numberArg(1), m.intArg(2))))
	},
	"frexp": func(m *machine) int {
		fraction, exponent := math.Frexp(m.numberArg(1))
		return m.push(lua.LNumber(fraction), lua.LNumber(exponent))
	},
	"modf": func(m *machine) int {
		whole, fraction := math.Modf(m.numberArg(1))
		if math.IsInf(whole, 0) {
			fraction = math.Copysign(0, whole)
		}
		return m.push(lua.LNumber(whole), lua.LNumber(fraction))
	},
	"randomseed": func(m *machine) int {
		m.random.seed(uint32(truncate(m.numberArg(1))))
		return 0
	},
}

func unary(fn func(float64) float64) builtin {
	return func(m *machine) int { return m.push(lua.LNumber(fn(m.numberArg(1)))) }
}

func dyadic(fn func(a, b float64) float64) builtin {
	return func(m *machine) int { return m.push(lua.LNumber(fn(m.numberArg(1), m.numberArg(2)))) }
}

func extreme(isBetter func(a, b float64) bool) builtin {
	return func(m *machine) int {
		best := m.numberArg(1)
		for i := 2; i <= m.state.GetTop(); i++ {
			if n := m.numberArg(i); isBetter(n, best) {
				best = n
			}
		}
		return m.push(lua.LNumber(best))
	}
}

// log10 is exact for powers of ten, unlike math.Log10. Scripts use it to count digits.
func log10(n float64) float64 {
	result := math.Log10(n)
	if whole := math.Round(result); math.Abs(whole) < 300 && math.Pow10(int(whole)) == n {
		return whole
	}
	return result
}

// rand48 is the generator of lrand48 in POSIX. Redis uses it, so equal seeds give equal numbers.
type rand48 struct {
	state    uint64
	isSeeded bool
}

func (r *rand48) seed(seed uint32) { *r = rand48{uint64(seed)<<16 | 0x330e, true} }

// next returns a number in [0, 1).
func (r *rand48) next() float64 {
	r.state = (r.state*0x5deece66d + 0xb) & (1<<48 - 1)
	return float64(r.state>>17%math.MaxInt32) / math.MaxInt32
}

func mathRandom(m *machine) int {
	if !m.random.isSeeded {
		// Only the writes of a script are replicated, so two executions need not agree.
		m.random = rand48{state: rand.Uint64(), isSeeded: true}
	}

	r := m.random.next()
	low := 1.0
	args := m.state.GetTop()
	switch {
	case args == 0:
		return m.push(lua.LNumber(r))
	case args == 2:
		low = math.Trunc(m.numberArg(1))
	case args > 2:
		m.raise("wrong number of arguments")
	}

	high := math.Trunc(m.numberArg(args))
	if low > high {
		m.badArgument(args, "interval is empty")
	}
	return m.push(lua.LNumber(math.Floor(r*(high-low+1)) + low))
}

// bitLibrary is LuaBitOp. It computes modulo 2^32 and returns signed numbers.
var bitLibrary = library{
	"tobit":   bitUnary(func(a uint32) uint32 { return a }),
	"bnot":    bitUnary(func(a uint32) uint32 { return ^a }),
	"bswap":   bitUnary(bits.ReverseBytes32),
	"band":    bitFold(func(a, b uint32) uint32 { return a & b }),
	"bor":     bitFold(func(a, b uint32) uint32 { return a | b }),
	"bxor":    bitFold(func(a, b uint32) uint32 { return a ^ b }),
	"lshift":  bitShift(func(a uint32, n int) uint32 { return a << n }),
	"rshift":  bitShift(func(a uint32, n int) uint32 { return a >> n }),
	"arshift": bitShift(func(a uint32, n int) uint32 { return uint32(int32(a) >> n) }),
	"rol":     bitShift(bits.RotateLeft32),
	"ror":     bitShift(func(a uint32, n int) uint32 { return bits.RotateLeft32(a, -n) }),
	"tohex":   bitToHex,
}

// bitsArg returns argument i, rounded to an integer, modulo 2^32.
func (m *machine) bitsArg(i int) uint32 {
	return uint32(truncate(math.Mod(math.RoundToEven(m.numberArg(i)), 1<<32)))
}

func bitUnary(fn func(uint32) uint32) builtin {
	return func(m *machine) int { return m.push(lua.LNumber(int32(fn(m.bitsArg(1))))) }
}

func bitFold(fn func(a, b uint32) uint32) builtin {
	return func(m *machine) int {
		result := m.bitsArg(1)
		for i := 2; i <= m.state.GetTop(); i++ {
			result = fn(result, m.bitsArg(i))
		}
		return m.push(lua.LNumber(int32(result)))
	}
}

func bitShift(fn func(a uint32, n int) uint32) builtin {
	return func(m *machine) int {
		return m.push(lua.LNumber(int32(fn(m.bitsArg(1), int(m.bitsArg(2)&31)))))
	}
}

func bitToHex(m *machine) int {
	format := "%08x"
	digits := int64(8)
	if m.state.GetTop() > 1 {
		digits = int64(int32(m.bitsArg(2)))
	}
	if digits < 0 {
		format = "%08X"
		digits = -digits
	}
	return m.push(m.newString(fmt.Sprintf(format, m.bitsArg(1))[8-min(digits, 8):]))
}
