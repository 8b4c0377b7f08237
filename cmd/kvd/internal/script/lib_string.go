package script

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// stringLibrary is the library "string" of Lua 5.1. Positions in its arguments count from 1, or
// from the end if they are negative. pattern.go has the matcher for find, match, gmatch and gsub.
//
// Each function is a builtin (machine.go): it takes its arguments from the Lua stack, numbered from
// 1, pushes its results, and returns their number. A script has limited time and memory, so the
// functions report their work with m.step and their allocations with m.charge; see limits.go.
var stringLibrary = library{
	"byte": stringByte, "char": stringChar, "rep": stringRep, "format": stringFormat,
	"gmatch": stringGmatch, "gfind": stringGmatch, "gsub": stringGsub,
	"find":  func(m *machine) int { return m.find(true) },
	"match": func(m *machine) int { return m.find(false) },
	"len":   func(m *machine) int { return m.push(lua.LNumber(len(m.stringArg(1)))) },
	"sub": func(m *machine) int {
		return m.push(m.newString(substring(m.stringArg(1), m.intArg(2), m.optionalInt(3, -1))))
	},
	"reverse": transform(slices.Reverse[[]byte]),
	"lower":   transform(func(b []byte) { flipCase(b, 'A', 'Z') }),
	"upper":   transform(func(b []byte) { flipCase(b, 'a', 'z') }),
}

// absolute resolves a position that may count from the end.
func absolute(position int, s string) int {
	if position < 0 {
		return max(len(s)+position+1, 0)
	}
	return position
}

func substring(s string, first, last int) string {
	first, last = max(absolute(first, s), 1), min(absolute(last, s), len(s))
	if first > last {
		return ""
	}
	return s[first-1 : last]
}

// transform returns a builtin that applies change to a copy of its string argument.
func transform(change func([]byte)) builtin {
	return func(m *machine) int {
		out := buffer{m: m}
		out.write(m.stringArg(1))
		change(out.data)
		return m.push(out.value())
	}
}

func flipCase(b []byte, from, to byte) {
	for i, c := range b {
		if c >= from && c <= to {
			b[i] ^= 'a' - 'A'
		}
	}
}

func stringByte(m *machine) int {
	first := m.optionalInt(2, 1)
	s := substring(m.stringArg(1), first, m.optionalInt(3, first))
	if len(s) > maxResults {
		m.raise("string slice too long")
	}
	for i := range len(s) {
		m.step(1)
		m.state.Push(lua.LNumber(s[i]))
	}
	return len(s)
}

func stringChar(m *machine) int {
	out := buffer{m: m}
	for i := 1; i <= m.state.GetTop(); i++ {
		c := m.intArg(i)
		if c < 0 || c > 255 {
			m.badArgument(i, "invalid value")
		}
		out.writeByte(byte(c))
	}
	return m.push(out.value())
}

func stringRep(m *machine) int {
	s := m.stringArg(1)
	n := max(m.intArg(2), 0)
	m.charge(stringBytes + int64(len(s))*int64(n)) // a string's overhead, plus its contents
	if len(s) == 0 {
		n = 0
	}
	return m.push(lua.LString(strings.Repeat(s, n)))
}

// directive is a conversion of string.format, such as %-8.3f.
type directive struct {
	flags            string
	width, precision int // precision is -1 if it is absent
	verb             byte
}

// parseDirective parses the text after a percent sign. As in Lua, width and precision have at most
// two digits, which bounds the size of the result.
func parseDirective(s string) (d directive, rest string, ok bool) {
	rest = strings.TrimLeft(s, "-+ #0")
	d.flags = s[:len(s)-len(rest)]
	d.precision = -1
	number := func() (n int) {
		for i := 0; i < 2 && rest != "" && isDigit(rest[0]); i++ {
			n = 10*n + int(rest[0]-'0')
			rest = rest[1:]
		}
		return n
	}

	d.width = number()
	if strings.HasPrefix(rest, ".") {
		rest = rest[1:]
		d.precision = number()
	}
	if rest == "" || isDigit(rest[0]) || len(d.flags) > 5 {
		return d, "", false
	}
	d.verb = rest[0]
	return d, rest[1:], true
}

// sprint formats a number with package fmt, whose flags mean the same as those of C.
func (d directive) sprint(verb byte, n any) string {
	format := "%" + d.flags
	if d.width > 0 {
		format += strconv.Itoa(d.width)
	}
	if d.precision >= 0 {
		format += "." + strconv.Itoa(d.precision)
	}
	return fmt.Sprintf(format+string(verb), n)
}

func (d directive) writePadded(out *buffer, s string) {
	padding := strings.Repeat(" ", max(d.width-len(s), 0))
	if strings.Contains(d.flags, "-") {
		s, padding = padding, s
	}
	out.write(padding)
	out.write(s)
}

func stringFormat(m *machine) int {
	format := m.stringArg(1)
	out := buffer{m: m}
	for arg := 2; ; {
		m.step(1)
		literal, rest, hasDirective := strings.Cut(format, "%")
		out.write(literal)
		if !hasDirective {
			return m.push(out.value())
		}
		if strings.HasPrefix(rest, "%") {
			out.writeByte('%')
			format = rest[1:]
			continue
		}

		d, rest, ok := parseDirective(rest)
		if !ok {
			m.raise("invalid format (width or precision too long)")
		}

		m.writeFormatted(&out, d, arg)
		format = rest
		arg++
	}
}

func (m *machine) writeFormatted(out *buffer, d directive, arg int) {
	switch d.verb {
	case 'c':
		d.writePadded(out, string([]byte{byte(m.intArg(arg))}))

	case 'd', 'i':
		out.write(d.sprint('d', truncate(m.numberArg(arg))))

	case 'u':
		out.write(d.sprint('d', truncateUnsigned(m.numberArg(arg))))

	case 'o', 'x', 'X':
		out.write(d.sprint(d.verb, truncateUnsigned(m.numberArg(arg))))

	case 'e', 'E', 'f', 'g', 'G':
		n := m.numberArg(arg)
		if d.precision < 0 {
			d.precision = 6
		}
		if s, ok := nonFinite(n); ok {
			d.writePadded(out, s)
		} else {
			out.write(d.sprint(d.verb, n))
		}

	case 's':
		s := m.stringArg(arg)
		if d.precision >= 0 {
			s = s[:min(len(s), d.precision)]
		}
		d.writePadded(out, s)

	case 'q':
		writeQuoted(out, m.stringArg(arg))

	default:
		m.raise("invalid option '%%%c' to 'format'", d.verb)
	}
}

func writeQuoted(out *buffer, s string) {
	out.writeByte('"')
	for i := range len(s) {
		switch c := s[i]; c {
		case '"', '\\', '\n':
			out.writeByte('\\')
			out.writeByte(c)
		case '\r':
			out.write(`\r`)
		case 0:
			out.write(`\000`)
		default:
			out.writeByte(c)
		}
	}
	out.writeByte('"')
}

// find implements string.find, which returns positions before the captures, and string.match.
func (m *machine) find(withPositions bool) int {
	s := m.stringArg(1)
	pattern := m.stringArg(2)
	from := min(max(absolute(m.optionalInt(3, 1), s)-1, 0), len(s))
	m.chargeScan(pattern)

	// string.find searches for plain text if its fourth argument says so, or if the pattern has no
	// special characters.
	if withPositions && (m.state.ToBool(4) || !strings.ContainsAny(pattern, "^$*+?.([%-")) {
		for i := from; i+len(pattern) <= len(s); i++ {
			m.step(1 + len(pattern)/256)
			if strings.HasPrefix(s[i:], pattern) {
				return m.push(lua.LNumber(i+1), lua.LNumber(i+len(pattern)))
			}
		}
		return m.push(lua.LNil)
	}

	pattern, isAnchored := strings.CutPrefix(pattern, "^")
	p := matcher{m: m, subject: s, pattern: pattern}
	for start := from; start <= len(s) && (start == from || !isAnchored); start++ {
		end := p.matchAt(start)
		switch {
		case end < 0:
			// There is no match here, so try the next position.
		case !withPositions:
			return p.pushCaptures(start, end)
		case p.count == 0:
			return m.push(lua.LNumber(start+1), lua.LNumber(end))
		default:
			return m.push(lua.LNumber(start+1), lua.LNumber(end)) + p.pushCaptures(start, end)
		}
	}

	return m.push(lua.LNil)
}

// stringGmatch returns the iterator of string.gmatch. The strings are also upvalues of the
// iterator, so that machine.measure, which counts the memory that the script can reach, finds them.
func stringGmatch(m *machine) int {
	s := m.stringArg(1)
	pattern := m.stringArg(2)
	from := 0
	m.charge(functionBytes + 2*upvalueBytes)
	return m.push(m.state.NewClosure(func(*lua.LState) int {
		p := matcher{m: m, subject: s, pattern: pattern}
		for start := from; start <= len(s); start++ {
			if end := p.matchAt(start); end >= 0 {
				from = max(end, start+1)
				return p.pushCaptures(start, end)
			}
		}
		return 0
	}, lua.LString(s), lua.LString(pattern)))
}

func stringGsub(m *machine) int {
	s := m.stringArg(1)
	replacement := m.state.Get(3)
	out := buffer{m: m}
	pattern, isAnchored := strings.CutPrefix(m.stringArg(2), "^")
	if t := replacement.Type(); !lua.LVCanConvToString(replacement) && t != lua.LTTable &&
		t != lua.LTFunction {
		m.badArgument(3, "string/function/table expected")
	}

	p := matcher{m: m, subject: s, pattern: pattern}
	limit := m.optionalInt(4, len(s)+1)
	count := 0
	at := 0
	for count < limit {
		end := p.matchAt(at)
		if end >= 0 {
			count++
			p.replace(&out, replacement, at, end)
		}

		if end > at {
			at = end
		} else if at < len(s) {
			out.writeByte(s[at])
			at++
		} else {
			break
		}

		if isAnchored {
			break
		}
	}
	out.write(s[at:])
	return m.push(out.value(), lua.LNumber(count))
}

// replace writes the replacement for the match from start to end.
func (p *matcher) replace(out *buffer, replacement lua.LValue, start, end int) {
	m := p.m
	if template, ok := asString(replacement); ok {
		p.expand(out, template, start, end)
		return
	}

	// The replacement may run Lua code, during which the script's memory may be measured. That
	// measurement cannot find the output buffer, so whilePinned counts it separately.
	var result lua.LValue
	out.whilePinned(func() {
		if replacement.Type() == lua.LTTable {
			result = m.index(replacement, p.capture(0, start, end))
			return
		}
		m.state.Push(replacement)
		m.state.Call(p.pushCaptures(start, end), 1)
		result = m.state.Get(-1)
		m.state.Pop(1)
	})

	s, ok := asString(result)
	if lua.LVIsFalse(result) {
		s = p.subject[start:end]
	} else if !ok {
		m.raise("invalid replacement value (a %s)", result.Type())
	}
	out.write(s)
}

// expand writes a replacement string of gsub, in which %0 is the match and %1 to %9 are its
// captures.
func (p *matcher) expand(out *buffer, template string, start, end int) {
	for {
		p.m.step(1)
		literal, rest, _ := strings.Cut(template, "%")
		out.write(literal)
		if rest == "" {
			return
		}

		switch c := rest[0]; {
		case c == '0':
			out.write(p.subject[start:end])
		case isDigit(c):
			out.write(plainString(p.capture(int(c-'1'), start, end)))
		default:
			out.writeByte(c)
		}
		template = rest[1:]
	}
}
