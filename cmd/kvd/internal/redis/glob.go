package redis

import "math"

// A Redis glob pattern has these elements: * matches any bytes, ? one byte, [a-c] or [^a-c] one
// byte inside or outside a set, and \ escapes the next byte.
//
// The matcher backtracks only to the last *. What precedes the first * or [ is therefore compared
// once with a name, but the rest may be compared at each of its bytes. maxSearchedBytes limits that
// rest. This suffices for SCAN and KEYS outside a transaction, because they delay no other client,
// keys are short, and the scan has a deadline. In a transaction, a matcher also counts its steps.
const (
	maxSearchedBytes = 1 << 10
	maxMatchSteps    = 64 << 20 // of one command; a step examines one byte of the pattern

	errLongPattern limitError = "the pattern is too long: the limit is 1,024 bytes from its " +
		"first * or [ on"
	errSlowPattern limitError = "the pattern is too slow for these names: the limit is 64 " +
		"million comparisons; use a shorter pattern or a smaller COUNT"
)

// checkPattern refuses a pattern that exceeds maxSearchedBytes even without its redundant stars.
func checkPattern(pattern []byte) error {
	for len(pattern) > maxSearchedBytes && pattern[0] != '*' && pattern[0] != '[' {
		next, _ := matchOne(pattern, 0, 0)
		pattern = pattern[next:]
	}
	if len(pattern) > maxSearchedBytes && len(shortened(pattern)) > maxSearchedBytes {
		return errLongPattern
	}
	return nil
}

// checkPatterns calls checkPattern for a command that runs in the session.
func (r *request) checkPatterns() error {
	var patterns [][]byte
	switch {
	case r.rule.pattern != nil:
		pattern, _ := r.rule.pattern(r.args) // the command itself reports a syntax error
		patterns = [][]byte{pattern}
	case r.name == "config" && is(r.args[1], "get"):
		patterns = r.args[2:]
	}

	for _, pattern := range patterns {
		if err := checkPattern(pattern); err != nil {
			return err
		}
	}
	return nil
}

// matcher applies the pattern of one command in a transaction, for which other writes may wait.
type matcher struct {
	c       *call
	pattern []byte // nil matches everything
	steps   int
	err     error // the command must fail with it; no name matches once it is set
}

func (c *call) matcherOf(pattern []byte) matcher {
	return matcher{c: c, pattern: pattern, err: checkPattern(pattern)}
}

func (m *matcher) matches(name []byte) bool {
	if m.pattern == nil || m.err != nil {
		return m.err == nil
	}

	// The limits on the data that a command reads already bound a few passes over each name.
	const freePasses = 4
	free := freePasses * len(name)
	isMatch, steps := matchWithin(m.pattern, name, free+maxMatchSteps-m.steps)
	steps = max(steps-free, 0)
	m.steps += steps
	m.err = m.c.addWork(int64(steps))
	if m.steps > maxMatchSteps {
		m.err = errSlowPattern
	}
	return isMatch && m.err == nil
}

// matches reports whether s matches a pattern that has passed checkPattern.
func matches(pattern, s []byte) bool {
	isMatch, _ := matchWithin(pattern, s, math.MaxInt)
	return isMatch
}

// matchWithin is matches that counts its steps, and gives up once they exceed the limit.
func matchWithin(pattern, s []byte, limit int) (isMatch bool, steps int) {
	p := 0     // position in pattern
	i := 0     // position in s
	star := -1 // position of the last * in pattern
	mark := 0  // position in s up to which that * has matched
	for i < len(s) {
		if p < len(pattern) && pattern[p] == '*' {
			star = p
			mark = i
			p++
			continue
		}

		if p < len(pattern) {
			next, ok := matchOne(pattern, p, s[i])
			steps += next - p
			if ok {
				p = next
				i++
				continue
			}
		}

		if star < 0 || steps > limit {
			return false, steps
		}

		// Backtrack: let the last * match one more byte.
		mark++
		p = star + 1
		i = mark
	}

	for p < len(pattern) && pattern[p] == '*' {
		p++
	}
	return p == len(pattern), steps
}

// matchOne matches b against the element at pattern[p], and returns the index of the next element.
func matchOne(pattern []byte, p int, b byte) (next int, ok bool) {
	switch c := pattern[p]; {
	case c == '?':
		return p + 1, true
	case c == '\\' && p+1 < len(pattern):
		return p + 2, pattern[p+1] == b
	case c != '[':
		return p + 1, c == b
	}

	p++
	isNot := p < len(pattern) && pattern[p] == '^'
	if isNot {
		p++
	}

	for ; p < len(pattern) && pattern[p] != ']'; p++ {
		from := pattern[p]
		if from == '\\' && p+1 < len(pattern) {
			p++
			from = pattern[p]
		} else if p+2 < len(pattern) && pattern[p+1] == '-' {
			to := pattern[p+2]
			p += 2
			ok = ok || (min(from, to) <= b && b <= max(from, to))
			continue
		}
		ok = ok || from == b
	}

	return min(p+1, len(pattern)), ok != isNot
}

// shortened returns an equivalent pattern in which each run of * and ? has at most one *.
func shortened(pattern []byte) []byte {
	short := make([]byte, 0, len(pattern))
	for p := 0; p < len(pattern); {
		isOpen := false
		for ; p < len(pattern) && (pattern[p] == '*' || pattern[p] == '?'); p++ {
			isOpen = isOpen || pattern[p] == '*'
			if pattern[p] == '?' {
				short = append(short, '?')
			}
		}

		if isOpen {
			short = append(short, '*')
		}

		if p < len(pattern) {
			next, _ := matchOne(pattern, p, 0)
			short = append(short, pattern[p:next]...)
			p = next
		}
	}

	return short
}

// literalPrefix returns the prefix of a pattern that precedes its first special character.
func literalPrefix(pattern []byte) []byte {
	for i, c := range pattern {
		if c == '*' || c == '?' || c == '[' || c == '\\' {
			return pattern[:i]
		}
	}
	return pattern
}
