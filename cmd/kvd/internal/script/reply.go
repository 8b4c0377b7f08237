package script

import (
	"bytes"
	"strconv"
	"strings"

	lua "github.com/yuin/gopher-lua"
)

// This file converts between RESP and Lua by the rules of Redis: readReply for the reply to a
// command that a script has called, and writeReply for the result of the script. A type of RESP
// that Lua lacks is a table with one field that names the type, such as {ok = "OK"}, {err = "ERR
// ..."} or {map = {...}}.
//
// m.charge and m.step count memory and work toward the limits of the script; see limits.go.
//
// Two protocol versions are involved. m.isResp3 is the one that the script has selected for its
// calls, and m.Reply.V3 is that of the client's connection.

const (
	maxReplyDepth       = 1000
	errBadReply   Error = "ERR internal error: a command in the script has a malformed reply"
)

// readReply converts the first reply in data to a Lua value, and returns the remaining bytes.
func (m *machine) readReply(data []byte, depth int) (lua.LValue, []byte) {
	line, rest, ok := bytes.Cut(data, []byte("\r\n"))
	if !ok || len(line) == 0 || depth > maxReplyDepth {
		m.abort(errBadReply)
	}

	kind := line[0]
	text := line[1:]
	switch kind {
	case '+':
		return m.record("ok", m.newBytes(text)), rest
	case '-':
		return m.record("err", m.newBytes(text)), rest
	case '_':
		return lua.LNil, rest
	case '#':
		return lua.LBool(string(text) == "t"), rest
	case ',':
		n, _ := parseNumber(string(text))
		return m.record("double", lua.LNumber(n)), rest
	}

	n, err := strconv.ParseInt(string(text), 10, 64)
	switch {
	case err != nil:
		// The reply is malformed.
	case kind == ':':
		return lua.LNumber(n), rest
	case n == -1: // the null of RESP2
		return lua.LFalse, rest
	case n < 0 || n > int64(len(rest)):
		// The length is impossible, so the reply is malformed.
	case kind == '$' && int(n)+2 <= len(rest):
		return m.newBytes(rest[:n]), rest[n+2:]
	case kind == '*' || kind == '%' || kind == '~':
		return m.readAggregate(kind, int(n), rest, depth+1)
	}
	m.abort(errBadReply)
	return nil, nil
}

// readAggregate reads the n elements of an array ('*'), a map ('%') or a set ('~').
func (m *machine) readAggregate(kind byte, n int, data []byte, depth int) (lua.LValue, []byte) {
	t := m.newTable(0, 0)
	if kind == '*' {
		m.resize(t, n, 0)
	}

	for i := range n {
		var key, value lua.LValue = lua.LNumber(i + 1), lua.LTrue
		if kind != '*' {
			key, data = m.readReply(data, depth)
		}
		if kind != '~' {
			value, data = m.readReply(data, depth)
		}
		m.store(t, key, value)
	}

	switch kind {
	case '%':
		return m.record("map", t), data
	case '~':
		return m.record("set", t), data
	}
	return t, data
}

// writeReply converts the result of a script. It calls no metamethods. The reply counts as memory
// of the script, which bounds it even if the same tables occur in it many times.
func (m *machine) writeReply(value lua.LValue, depth int) {
	const framing = 24 // the memory that is charged for a value besides its text
	w := m.Reply
	m.charge(framing)
	m.step(1)
	m.descend(depth)

	switch v := value.(type) {
	case lua.LString:
		m.writeText(string(v))
	case lua.LNumber:
		w.Int(truncate(float64(v)))
	case lua.LBool:
		switch {
		case m.isResp3:
			w.Bool(bool(v))
		case bool(v):
			w.Int(1)
		default:
			w.Null()
		}
	case *lua.LTable:
		if depth == maxReplyDepth {
			w.Error("ERR reached lua stack limit")
		} else if !m.writeScalar(v) {
			m.writeAggregate(v, depth+1)
		}
	default:
		w.Null()
	}
}

func (m *machine) writeText(s string) {
	m.charge(int64(len(s)))
	m.Reply.Bulk([]byte(s))
}

var lineBreaks = strings.NewReplacer("\r", " ", "\n", " ")

// writeLine writes a reply of one line, or a bulk string if kind is 0.
func (m *machine) writeLine(kind byte, s string) {
	m.charge(int64(len(s)))
	s = lineBreaks.Replace(s)
	if kind == 0 {
		m.Reply.Bulk([]byte(s))
		return
	}
	m.Reply.Out = append(append(append(m.Reply.Out, kind), s...), '\r', '\n')
}

// writeScalar writes a table that stands for a scalar type of RESP, and reports whether t is one.
func (m *machine) writeScalar(t *lua.LTable) bool {
	// RESP2 lacks some types, which then become bulk strings: kind 0 for writeLine.
	inResp3 := func(kind byte) byte {
		if m.Reply.V3 {
			return kind
		}
		return 0
	}

	if s, ok := t.RawGetString("err").(lua.LString); ok {
		m.writeLine('-', string(s))
	} else if s, ok := t.RawGetString("ok").(lua.LString); ok {
		m.writeLine('+', string(s))
	} else if n, ok := t.RawGetString("double").(lua.LNumber); ok {
		m.writeLine(inResp3(','), formatNumber(float64(n), commandDigits))
	} else if s, ok := t.RawGetString("big_number").(lua.LString); ok {
		m.writeLine(inResp3('('), string(s))
	} else if verbatim, ok := t.RawGetString("verbatim_string").(*lua.LTable); ok {
		return m.writeVerbatim(verbatim)
	} else {
		return false
	}

	return true
}

func (m *machine) writeVerbatim(t *lua.LTable) bool {
	format, hasFormat := t.RawGetString("format").(lua.LString)
	s, hasString := t.RawGetString("string").(lua.LString)
	switch start := len(m.Reply.Out); {
	case !hasFormat || !hasString:
		return false
	case m.Reply.V3:
		// A verbatim string is a bulk string with another type byte and a format of three bytes.
		paddedFormat := (format[:min(len(format), 3)] + "   ")[:3]
		m.writeText(string(paddedFormat + ":" + s))
		if !m.Reply.Full {
			m.Reply.Out[start] = '='
		}
	default:
		m.writeText(string(s))
	}
	return true
}

// writeAggregate writes a table as a map, a set or an array. An array ends at the first nil.
func (m *machine) writeAggregate(t *lua.LTable, depth int) {
	if entries, ok := t.RawGetString("map").(*lua.LTable); ok {
		m.Reply.Map(m.count(entries))
		for k, v := range m.pairs(entries) {
			m.writeReply(k, depth)
			m.writeReply(v, depth)
		}
		return
	}

	if members, ok := t.RawGetString("set").(*lua.LTable); ok {
		m.Reply.Set(m.count(members))
		for k := range m.pairs(members) {
			m.writeReply(k, depth)
		}
		return
	}

	n := 0
	for element(t, n+1) != lua.LNil {
		n++
	}

	m.step(n / bytesPerStep) // counting an element is charged like processing a byte
	m.Reply.Array(n)
	for i := range n {
		m.writeReply(element(t, i+1), depth)
	}
}
