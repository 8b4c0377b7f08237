package redis

// matches reports whether s matches a Redis glob pattern: * matches any bytes, ? one byte, [a-c] or
// [^a-c] one byte inside or outside a set, and \ escapes the next byte. It backtracks only to the
// last *, so it takes O(len(pattern) * len(s)) time.
func matches(pattern, s []byte) bool {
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
			if next, ok := matchOne(pattern, p, s[i]); ok {
				p = next
				i++
				continue
			}
		}

		if star < 0 {
			return false
		}

		// Backtrack: let the last * match one more byte.
		mark++
		p = star + 1
		i = mark
	}

	for p < len(pattern) && pattern[p] == '*' {
		p++
	}
	return p == len(pattern)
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
