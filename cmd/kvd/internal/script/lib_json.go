package script

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"unicode/utf16"

	lua "github.com/yuin/gopher-lua"
)

// This file implements cjson, the JSON library that Redis offers to scripts. Errors are Lua errors:
// machine.raise, machine.badArgument and jsonDecoder.expected do not return.

const maxJSONDepth = 1000

// jsonOptions are the settings of cjson. Unlike in Redis, they last for one invocation.
type jsonOptions struct {
	encodeDepth, decodeDepth, digits int
	encodesInvalid, convertsSparse   bool
	keepsBuffer                      bool // has no effect
}

var defaultJSONOptions = jsonOptions{encodeDepth: maxJSONDepth, decodeDepth: maxJSONDepth,
	digits: luaDigits, keepsBuffer: true}

var jsonLibrary = library{
	"encode": jsonEncode, "decode": jsonDecode,
	"encode_max_depth": func(m *machine) int { return m.option(&m.json.encodeDepth, maxJSONDepth) },
	"decode_max_depth": func(m *machine) int { return m.option(&m.json.decodeDepth, maxJSONDepth) },

	"encode_number_precision": func(m *machine) int { return m.option(&m.json.digits, luaDigits) },
	"encode_invalid_numbers":  func(m *machine) int { return m.toggle(&m.json.encodesInvalid) },
	"encode_sparse_array":     func(m *machine) int { return m.toggle(&m.json.convertsSparse) },
	"encode_keep_buffer":      func(m *machine) int { return m.toggle(&m.json.keepsBuffer) },
}

// option sets a numeric setting if there is an argument, and returns the setting.
func (m *machine) option(setting *int, limit int) int {
	n := m.optionalInt(1, *setting)
	if n < 1 {
		m.badArgument(1, "expected a positive integer")
	}
	*setting = min(n, limit)
	return m.push(lua.LNumber(*setting))
}

func (m *machine) toggle(setting *bool) int {
	if v := m.state.Get(1); v != lua.LNil {
		*setting = v != lua.LFalse && v != lua.LString("off")
	}
	return m.push(lua.LBool(*setting))
}

type jsonEncoder struct{ buffer }

func jsonEncode(m *machine) int {
	if m.state.GetTop() != 1 {
		m.badArgument(1, "expected 1 argument")
	}
	e := jsonEncoder{buffer{m: m}}
	e.encode(m.state.Get(1), 1)
	return m.push(e.value())
}

func (e *jsonEncoder) encode(value lua.LValue, depth int) {
	e.m.step(1)
	e.m.descend(depth)
	switch v := value.(type) {
	case lua.LString:
		e.encodeString(string(v))
	case lua.LNumber:
		e.encodeNumber(float64(v))
	case lua.LBool:
		e.write(v.String())
	case *lua.LNilType, *lua.LUserData: // the only userdata is cjson.null
		e.write("null")
	case *lua.LTable:
		if depth > e.m.json.encodeDepth {
			e.m.raise("Cannot serialise, excessive nesting (%d)", depth)
		}
		e.encodeTable(v, depth+1)
	default:
		e.m.raise("Cannot serialise %s: type not supported", v.Type())
	}
}

func (e *jsonEncoder) encodeNumber(n float64) {
	if _, isInvalid := nonFinite(n); isInvalid && !e.m.json.encodesInvalid {
		e.m.raise("Cannot serialise number: must not be NaN or Inf")
	}
	e.write(formatNumber(n, e.m.json.digits))
}

// The characters that have a short escape, and the letters of those escapes.
const jsonEscaped, jsonEscapes = "\"\\/\b\f\n\r\t", `"\/bfnrt`

func (e *jsonEncoder) encodeString(s string) {
	e.writeByte('"')
	for i := range len(s) {
		switch c := s[i]; {
		case c >= ' ' && c != '"' && c != '\\' && c != '/' && c != 0x7f:
			e.writeByte(c)
		case strings.IndexByte(jsonEscaped, c) >= 0:
			e.writeByte('\\')
			e.writeByte(jsonEscapes[strings.IndexByte(jsonEscaped, c)])
		default:
			e.m.step(1)
			e.write(fmt.Sprintf(`\u%04x`, c))
		}
	}
	e.writeByte('"')
}

// arrayLength returns the length of the JSON array for a table, or 0 if the table is to be encoded
// as an object. That applies to an empty table, to one with a key that is not a positive integer,
// and, with convertsSparse, to an array that is too sparse. As in cjson, an array of more than 10
// elements is too sparse if more than half of them are missing.
func (e *jsonEncoder) arrayLength(t *lua.LTable) int {
	length := 0.0
	count := 0.0
	for key := range e.m.pairs(t) {
		n, ok := key.(lua.LNumber)
		if !ok || n < 1 || float64(n) != math.Floor(float64(n)) {
			return 0
		}
		length = max(length, float64(n))
		count++
	}

	if length <= max(2*count, 10) {
		return int(length)
	}

	if !e.m.json.convertsSparse {
		e.m.raise("Cannot serialise table: excessively sparse array")
	}
	return 0
}

func (e *jsonEncoder) encodeTable(t *lua.LTable, depth int) {
	separator := ""
	if n := e.arrayLength(t); n > 0 {
		e.writeByte('[')
		for i := range n {
			e.write(separator)
			e.encode(element(t, i+1), depth)
			separator = ","
		}
		e.writeByte(']')
		return
	}

	e.writeByte('{')
	for key, value := range e.m.pairs(t) {
		name, ok := asString(key)
		if !ok {
			e.m.raise("Cannot serialise %s: table key must be a number or string", key.Type())
		}
		e.write(separator)
		e.encodeString(name)
		e.writeByte(':')
		e.encode(value, depth)
		separator = ","
	}
	e.writeByte('}')
}

// jsonDecoder parses JSON. Unlike encoding/json, it keeps bytes that are not valid UTF-8 and the
// order of keys, and charges for memory as it goes.
type jsonDecoder struct {
	m       *machine
	text    string
	at      int
	scratch buffer
}

func jsonDecode(m *machine) int {
	if m.state.GetTop() != 1 {
		m.badArgument(1, "expected 1 argument")
	}
	d := jsonDecoder{m: m, text: m.stringArg(1), scratch: buffer{m: m}}
	m.chargeScan(d.text)
	value := d.decode(1)
	d.skipSpace()
	if d.at < len(d.text) {
		d.expected("the end")
	}
	return m.push(value)
}

func (d *jsonDecoder) expected(what string) {
	found := "invalid token"
	if d.at >= len(d.text) {
		found = "T_END"
	}
	d.m.raise("Expected %s but found %s at character %d", what, found, d.at+1)
}

func (d *jsonDecoder) skipSpace() {
	d.at = len(d.text) - len(strings.TrimLeft(d.text[d.at:], " \t\r\n"))
}

// accept consumes the next token if it is the given one.
func (d *jsonDecoder) accept(token string) bool {
	d.skipSpace()
	if !strings.HasPrefix(d.text[d.at:], token) {
		return false
	}
	d.at += len(token)
	return true
}

func (d *jsonDecoder) decode(depth int) lua.LValue {
	d.m.step(4)
	d.m.descend(depth)
	switch {
	case d.accept(`"`):
		return d.decodeString()
	case d.accept("{"):
		return d.decodeTable("}", depth)
	case d.accept("["):
		return d.decodeTable("]", depth)
	case d.accept("true"):
		return lua.LTrue
	case d.accept("false"):
		return lua.LFalse
	case d.accept("null"):
		return d.m.null
	}

	token := d.text[d.at:]
	if end := strings.IndexAny(token, ",]} \t\r\n"); end >= 0 {
		token = token[:end]
	}

	n, ok := parseNumber(token) // like cjson, it accepts hexadecimal numbers, NaN and Infinity
	if !ok || token[0] == '.' {
		d.expected("value")
	}
	d.at += len(token)
	return lua.LNumber(n)
}

// decodeTable parses the rest of an array or an object.
func (d *jsonDecoder) decodeTable(closing string, depth int) lua.LValue {
	if depth > d.m.json.decodeDepth {
		d.m.raise("Found too many nested data structures (%d) at character %d", depth, d.at)
	}

	t := d.m.newTable(0, 0)
	for i := 1; !d.accept(closing); i++ {
		if i > 1 && !d.accept(",") {
			d.expected("comma or '" + closing + "'")
		}

		var key lua.LValue = lua.LNumber(i)
		if closing == "}" {
			if !d.accept(`"`) {
				d.expected("object key string")
			}
			key = d.decodeString()
			if !d.accept(":") {
				d.expected("colon")
			}
		}
		d.m.store(t, key, d.decode(depth+1))
	}

	return t
}

// decodeString parses the rest of a string.
func (d *jsonDecoder) decodeString() lua.LValue {
	out := &d.scratch
	out.data = out.data[:0]
	for ; ; d.m.step(1) {
		n := strings.IndexAny(d.text[d.at:], `"\`)
		if n < 0 || d.text[d.at+n:] == `\` {
			d.at = len(d.text)
			d.expected("the end of a string")
		}

		out.write(d.text[d.at : d.at+n])
		d.at += n
		if d.accept(`"`) {
			return out.value()
		}
		if i := strings.IndexByte(jsonEscapes, d.text[d.at+1]); i >= 0 {
			out.writeByte(jsonEscaped[i])
			d.at += 2
			continue
		}

		r := d.decodeCodeUnit()
		if utf16.IsSurrogate(r) {
			r = utf16.DecodeRune(r, d.decodeCodeUnit())
			// A valid pair yields a rune above 0xFFFF. For an invalid one, DecodeRune returns
			// U+FFFD.
			if r <= math.MaxUint16 {
				d.expected("a surrogate pair")
			}
		}
		out.write(string(r))
	}
}

func (d *jsonDecoder) decodeCodeUnit() rune {
	digits, ok := strings.CutPrefix(d.text[d.at:], `\u`)
	n, err := strconv.ParseUint(digits[:min(len(digits), 4)], 16, 16)
	if !ok || len(digits) < 4 || err != nil {
		d.expected("an escape code")
	}
	d.at += len(`\u0000`)
	return rune(n)
}
