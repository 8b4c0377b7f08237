package script

import (
	"errors"
	"math"
	"strconv"
	"strings"
)

// The significant digits with which numbers are converted to strings.
const (
	luaDigits     = 14 // by Lua itself
	commandDigits = 17 // as arguments of commands
)

// formatNumber is %.*g of the C language.
func formatNumber(n float64, digits int) string {
	if s, ok := nonFinite(n); ok {
		return s
	}
	return strconv.FormatFloat(n, 'g', digits, 64)
}

func nonFinite(n float64) (string, bool) {
	switch {
	case math.IsNaN(n) && math.Signbit(n):
		return "-nan", true
	case math.IsNaN(n):
		return "nan", true
	case math.IsInf(n, 1):
		return "inf", true
	case math.IsInf(n, -1):
		return "-inf", true
	}
	return "", false
}

const spaces = " \t\n\v\f\r"

// parseNumber accepts what strtod of the C language accepts, with surrounding white space.
func parseNumber(s string) (float64, bool) {
	s = strings.Trim(s, spaces)
	unsigned := strings.TrimLeft(s, "+-")
	// strtod accepts at most one sign, and none of the underscores that Go allows between digits.
	if len(s)-len(unsigned) > 1 || strings.Contains(s, "_") {
		return 0, false
	}
	if strings.EqualFold(unsigned, "nan") {
		return math.NaN(), true
	}
	// Go requires an exponent in a hexadecimal number, and strtod does not.
	if len(unsigned) > 2 && strings.EqualFold(unsigned[:2], "0x") && !strings.ContainsAny(s, "pP") {
		s += "p0"
	}
	n, err := strconv.ParseFloat(s, 64)
	return n, err == nil || errors.Is(err, strconv.ErrRange)
}

// truncate drops the fraction of n. For NaN or a number outside the range of int64, the result of a
// conversion in Go depends on the architecture. truncate then returns MinInt64, as Redis does on
// x86-64.
func truncate(n float64) int64 {
	if n >= -(1<<63) && n < 1<<63 {
		return int64(n)
	}
	return math.MinInt64
}

// truncateUnsigned is like truncate, but also covers the upper half of uint64.
func truncateUnsigned(n float64) uint64 {
	if n >= 1<<63 && n < 1<<64 {
		return uint64(n)
	}
	return uint64(truncate(n))
}
