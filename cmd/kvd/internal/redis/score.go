package redis

import (
	"bytes"
	"errors"
	"math"
	"strconv"
)

// parseScore parses the score of a member of a sorted set, which may be infinite.
func parseScore(arg []byte) (float64, error) {
	score, err := parseDouble(arg)
	if err != nil || (score == 0 && !hasZeroMantissa(arg)) { // Redis also refuses an underflow
		return 0, errNoFloat
	}
	return score, nil
}

// hasZeroMantissa reports whether all digits of a valid number before its exponent are 0.
func hasZeroMantissa(number []byte) bool {
	exponentMarks := "eE"
	if bytes.ContainsAny(number, "xX") {
		exponentMarks = "pP"
	}
	if at := bytes.IndexAny(number, exponentMarks); at >= 0 {
		number = number[:at]
	}
	return len(bytes.Trim(number, "+-0.xX")) == 0
}

// parseDouble parses a number other than NaN. One that is too large is infinite, and has an error
// that matches strconv.ErrRange.
func parseDouble(arg []byte) (float64, error) {
	const maxBytes = 5 << 10 // as in Redis
	if len(arg) > maxBytes || bytes.ContainsRune(arg, '_') {
		return 0, strconv.ErrSyntax
	}
	text := string(arg)
	if bytes.ContainsAny(arg, "xX") && !bytes.ContainsAny(arg, "pP") {
		text += "p0" // Go requires the exponent of a hexadecimal number
	}
	n, err := strconv.ParseFloat(text, 64)
	if math.IsNaN(n) {
		return 0, strconv.ErrSyntax
	}
	return n, err
}

// parseScoreLimit parses an end of a range of scores. Unlike a score, it may be empty, be out of
// range, or begin with white space.
func parseScoreLimit(arg []byte) (float64, bool) {
	score, err := parseDouble(bytes.TrimLeft(arg, " \t\n\v\f\r"))
	return score, len(arg) == 0 || err == nil || errors.Is(err, strconv.ErrRange)
}

// appendScore appends the shortest text that identifies a score, in the notation that Redis has
// chosen since version 7.2.
func appendScore(dst []byte, score float64) []byte {
	switch {
	case math.IsInf(score, 1):
		return append(dst, "inf"...)
	case math.IsInf(score, -1):
		return append(dst, "-inf"...)
	case score == 0 && math.Signbit(score):
		return append(dst, "-0"...)
	case score == math.Trunc(score) && math.Abs(score) <= 1<<62:
		return strconv.AppendInt(dst, int64(score), 10)
	}

	var buf [32]byte
	scientific := strconv.AppendFloat(buf[:0], score, 'e', -1, 64)
	mantissa, power, _ := bytes.Cut(scientific, []byte("e"))
	exponent, _ := strconv.Atoi(string(power))
	_, fraction, _ := bytes.Cut(mantissa, []byte("."))
	zeros := exponent - len(fraction) // that follow the digits; if negative, the decimal places
	isShortInteger := zeros >= 0 && zeros <= 7
	isShortFraction := zeros < 0 && (zeros > -7 || max(exponent, -exponent) < 4)
	if isShortInteger || isShortFraction {
		return strconv.AppendFloat(dst, score, 'f', -1, 64)
	}
	dst = append(append(dst, mantissa...), 'e', power[0])
	return append(dst, bytes.TrimLeft(power[1:], "0")...)
}

// score replies with a score.
func (c *call) score(score float64) {
	var buf [40]byte
	c.Double(appendScore(buf[:0], score))
}
