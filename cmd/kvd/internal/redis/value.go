package redis

import (
	"bytes"
	"math/big"
	"strconv"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/localtxn"
)

// stored encodes a string as a stored value.
func stored(s []byte) []byte { return frontend.Text(s, 0) }

// changed encodes s as the modified version of h. It keeps the flags of h, which memcached clients
// need to interpret the value.
func changed(h localtxn.Held, s []byte) []byte {
	_, flags, _ := frontend.TypeOf(h.Value)
	return frontend.Text(s, flags)
}

// textOf returns the string in h, or nil if the key does not exist.
func textOf(h localtxn.Held) ([]byte, error) {
	if h.Version == 0 {
		return nil, nil
	}
	kind, _, s := frontend.TypeOf(h.Value)
	if kind != frontend.TextType {
		return nil, errType
	}
	if s == nil {
		s = []byte{}
	}
	return s, nil
}

// parseInt parses an integer. Like Redis, it accepts only the canonical decimal form.
func parseInt(b []byte) (int64, error) {
	if len(b) == 0 || len(b) > 20 || b[0] == '+' {
		return 0, errNoInt
	}
	hasLeadingZero := b[0] == '0' && len(b) > 1
	hasStrayMinus := b[0] == '-' && (len(b) == 1 || b[1] == '0')
	if hasLeadingZero || hasStrayMinus {
		return 0, errNoInt
	}

	n, err := strconv.ParseInt(string(b), 10, 64)
	if err != nil {
		return 0, errNoInt
	}
	return n, nil
}

const floatBits = 64

func parseFloat(b []byte) (*big.Float, error) {
	if len(b) == 0 || len(b) > 256 || bytes.ContainsAny(b, "_xXpPbBoO") {
		return nil, errNoFloat
	}
	// Reject numbers outside the range of a float64, which would also be slow to format.
	rounded, err := strconv.ParseFloat(string(b), 64)
	if err != nil {
		return nil, errNoFloat
	}
	f, _, err := big.ParseFloat(string(b), 10, floatBits, big.ToNearestEven)
	if err != nil { // not a number
		return nil, errNoFloat
	}

	// A sum takes memory in proportion to the difference of the exponents, and its text quadratic
	// time. A number that is too small for a float64 changes no printed digit, so it counts as 0.
	// Redis refuses one that is too small for its own type.
	const minExponent = -16444
	if f.MantExp(nil) < minExponent {
		return nil, errNoFloat
	}
	if rounded == 0 {
		f.SetInt64(0)
	}
	return f, nil
}
