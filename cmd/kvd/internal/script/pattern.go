package script

import (
	"strings"

	lua "github.com/yuin/gopher-lua"
)

const (
	maxCaptures     = 32
	maxPatternDepth = 1000

	// Special values of span.end: the capture is still open, or it is "()", which captures a
	// position.
	isUnfinished = -1
	isPosition   = -2
)

// matcher matches the patterns of Lua 5.1 by backtracking. That can take exponential time, so each
// attempt counts toward the time limit of the script; see machine.step.
//
// Its methods take an index s into the subject and an index i into the pattern, and return the end
// of the match in the subject, or -1.
type matcher struct {
	m                *machine
	subject, pattern string
	captures         [maxCaptures]span
	count            int // of the captures that have been opened
	depth            int // of the recursion of match
}

type span struct{ start, end int }

func (p *matcher) matchAt(s int) int {
	p.count = 0
	return p.match(s, 0)
}

func (p *matcher) match(s, i int) int {
	p.depth++
	p.m.descend(p.depth)
	if p.depth > maxPatternDepth {
		p.m.abort(errStack)
	}
	end := p.matchItems(s, i)
	p.depth--
	return end
}

func (p *matcher) matchItems(s, i int) int {
	for p.m.step(1); s >= 0 && i < len(p.pattern); p.m.step(1) {
		switch rest := p.pattern[i:]; {
		case strings.HasPrefix(rest, "()"):
			return p.openCapture(span{s, isPosition}, i+2)
		case rest[0] == '(':
			return p.openCapture(span{s, isUnfinished}, i+1)
		case rest[0] == ')':
			return p.closeCapture(s, i+1)
		case rest == "$" && s == len(p.subject):
			return s
		case rest == "$":
			return -1
		case strings.HasPrefix(rest, "%b"):
			s = p.balanced(s, i+2)
			i += 4
		case strings.HasPrefix(rest, "%f"):
			s, i = p.frontier(s, i+2)
		case len(rest) > 1 && rest[0] == '%' && isDigit(rest[1]):
			s = p.backReference(s, int(rest[1])-'1')
			i += 2
		default:
			class := p.classAt(i)
			i += len(class)
			if i < len(p.pattern) && strings.IndexByte("?*+-", p.pattern[i]) >= 0 {
				return p.repeat(s, class, p.pattern[i], i+1)
			}
			if !p.accepts(class, s) {
				return -1
			}
			s++
		}
	}

	return s
}

// repeat matches a class with a quantifier, and then the rest of the pattern from i. The quantifier
// "-" tries the shortest repetition first, and the others the longest.
func (p *matcher) repeat(s int, class string, quantifier byte, i int) int {
	if quantifier == '-' {
		for ; ; s++ {
			if end := p.match(s, i); end >= 0 || !p.accepts(class, s) {
				return end
			}
		}
	}

	longest := s
	shortest := s
	for p.accepts(class, longest) && (quantifier != '?' || longest == s) {
		longest++
	}
	if quantifier == '+' {
		shortest++
	}

	for ; longest >= shortest; longest-- {
		if end := p.match(longest, i); end >= 0 {
			return end
		}
	}
	return -1
}

// classAt returns the character class that begins at i: a character, an escape or a set.
func (p *matcher) classAt(i int) string {
	rest := p.pattern[i:]
	switch {
	case rest == "%":
		p.m.raise("malformed pattern (ends with '%%')")
	case rest[0] == '%':
		return rest[:2]
	case rest[0] != '[':
		return rest[:1]
	}

	first := 1 // a bracket at this position is a member of the set
	if strings.HasPrefix(rest, "[^") {
		first++
	}

	for n := first; n < len(rest); n++ {
		if rest[n] == '%' {
			n++
		} else if rest[n] == ']' && n > first {
			p.m.chargeScan(rest[:n])
			return rest[:n+1]
		}
	}
	p.m.raise("malformed pattern (missing ']')")
	return ""
}

func (p *matcher) accepts(class string, s int) bool {
	p.m.step(1 + len(class)/bytesPerStep)
	return s < len(p.subject) && isInClass(class, p.subject[s])
}

func isInClass(class string, c byte) bool {
	switch {
	case len(class) == 1:
		return class[0] == '.' || class[0] == c
	case class[0] == '%':
		return isInEscape(class[1], c)
	}

	set, isNegated := strings.CutPrefix(class[1:len(class)-1], "^")
	for len(set) > 0 {
		isMember := set[0] == c
		size := 1
		if set[0] == '%' && len(set) > 1 {
			isMember = isInEscape(set[1], c)
			size = 2
		} else if len(set) > 2 && set[1] == '-' {
			isMember = set[0] <= c && c <= set[2]
			size = 3
		}
		if isMember {
			return !isNegated
		}
		set = set[size:]
	}

	return isNegated
}

func isDigit(c byte) bool  { return c >= '0' && c <= '9' }
func isLetter(c byte) bool { return c|0x20 >= 'a' && c|0x20 <= 'z' }

// isInEscape reports whether c matches a percent sign followed by name.
func isInEscape(name, c byte) (is bool) {
	switch name | 0x20 {
	case 'a':
		is = isLetter(c)
	case 'c':
		is = c < ' ' || c == 0x7f
	case 'd':
		is = isDigit(c)
	case 'l':
		is = c >= 'a' && c <= 'z'
	case 'p':
		is = c > ' ' && c < 0x7f && !isLetter(c) && !isDigit(c)
	case 's':
		is = c == ' ' || (c >= '\t' && c <= '\r')
	case 'u':
		is = c >= 'A' && c <= 'Z'
	case 'w':
		is = isLetter(c) || isDigit(c)
	case 'x':
		is = isDigit(c) || (c|0x20 >= 'a' && c|0x20 <= 'f')
	case 'z':
		is = c == 0
	default:
		return name == c
	}

	return is == (name >= 'a') // an upper-case name is the complement
}

// balanced matches %bxy: text from the character x to the y that balances it.
func (p *matcher) balanced(s, i int) int {
	if i+2 > len(p.pattern) {
		p.m.raise("unbalanced pattern")
	}

	opening := p.pattern[i]
	closing := p.pattern[i+1]
	if s == len(p.subject) || p.subject[s] != opening {
		return -1
	}

	for depth := 1; s+1 < len(p.subject); {
		p.m.step(1)
		s++
		switch p.subject[s] {
		case closing:
			depth--
			if depth == 0 {
				return s + 1
			}
		case opening:
			depth++
		}
	}

	return -1
}

// frontier matches %f[set]: the empty string between a character outside the set and one inside it.
// It also returns the index of the next item of the pattern.
func (p *matcher) frontier(s, i int) (end, next int) {
	if !strings.HasPrefix(p.pattern[i:], "[") {
		p.m.raise("missing '[' after '%%f' in pattern")
	}
	var before, after byte
	if s > 0 {
		before = p.subject[s-1]
	}
	if s < len(p.subject) {
		after = p.subject[s]
	}
	class := p.classAt(i)
	if isInClass(class, before) || !isInClass(class, after) {
		s = -1
	}
	return s, i + len(class)
}

func (p *matcher) backReference(s, n int) int {
	if n < 0 || n >= p.count || p.captures[n].end == isUnfinished {
		p.m.raise("invalid capture index")
	}
	c := p.captures[n]
	if c.end == isPosition {
		return -1
	}
	text := p.subject[c.start:c.end]
	p.m.chargeScan(text)
	if !strings.HasPrefix(p.subject[s:], text) {
		return -1
	}
	return s + len(text)
}

func (p *matcher) openCapture(c span, i int) int {
	if p.count == maxCaptures {
		p.m.raise("too many captures")
	}
	p.captures[p.count] = c
	p.count++
	end := p.match(c.start, i)
	if end < 0 {
		p.count--
	}
	return end
}

func (p *matcher) closeCapture(s, i int) int {
	for n := p.count - 1; n >= 0; n-- {
		if c := &p.captures[n]; c.end == isUnfinished {
			c.end = s
			end := p.match(s, i)
			if end < 0 {
				c.end = isUnfinished
			}
			return end
		}
	}
	p.m.raise("invalid pattern capture")
	return -1
}

// capture returns capture n of the match from start to end. A pattern without captures captures the
// whole match.
func (p *matcher) capture(n, start, end int) lua.LValue {
	c := span{start, end}
	if n < p.count {
		c = p.captures[n]
	} else if n > 0 {
		p.m.raise("invalid capture index")
	}
	switch c.end {
	case isUnfinished:
		p.m.raise("unfinished capture")
	case isPosition:
		return lua.LNumber(c.start + 1)
	}
	return p.m.newString(p.subject[c.start:c.end])
}

func (p *matcher) pushCaptures(start, end int) int {
	for n := range max(p.count, 1) {
		p.m.state.Push(p.capture(n, start, end))
	}
	return max(p.count, 1)
}
