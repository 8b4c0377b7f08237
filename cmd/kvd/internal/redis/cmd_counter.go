package redis

import (
	"math"
	"math/big"
	"strconv"
	"strings"
)

// numberCommands operate on numbers, which are stored as decimal strings. command.go describes the
// fields of an entry.
var numberCommands = []command{
	{name: "incr", arity: 2, keys: one, flags: writes, rule: canUpdate, on: add, add: fixed(1)},
	{name: "decr", arity: 2, keys: one, flags: writes, rule: canUpdate, on: add, add: fixed(-1)},
	{name: "incrby", arity: 3, keys: one, flags: writes, rule: canUpdate, on: add, add: given},
	{name: "decrby", arity: 3, keys: one, flags: writes, rule: canUpdate, on: add, add: taken},
	{name: "incrbyfloat", arity: 3, keys: one, flags: writes, rule: canUpdate, on: incrByFloat},
}

// fixed, given and taken are the values of command.add: a constant delta, the argument, and the
// negated argument.
func fixed(by int64) func([][]byte) (int64, error) {
	return func([][]byte) (int64, error) { return by, nil }
}

func given(args [][]byte) (int64, error) { return parseInt(args[2]) }

func taken(args [][]byte) (int64, error) {
	by, err := parseInt(args[2])
	if by == math.MinInt64 {
		return 0, replyError("ERR decrement would overflow")
	}
	return -by, err
}

// add implements INCR, DECR, INCRBY and DECRBY.
func add(c *call) error {
	by, err := c.add(c.args)
	if err != nil {
		return err
	}

	key := c.key(c.args[1])
	h := c.Get(key)
	s, err := textOf(h)
	if err != nil {
		return err
	}

	sum, err := sumOf(s, by)
	if err != nil {
		return err
	}

	c.Put(key, changed(h, strconv.AppendInt(nil, sum, 10)), h.Expires) // keeps the memcached flags
	c.Int(sum)
	return nil
}

// sumOf returns the stored integer s plus by. A nil s counts as 0.
func sumOf(s []byte, by int64) (int64, error) {
	var n int64
	var err error
	if s != nil {
		if n, err = parseInt(s); err != nil {
			return 0, err
		}
	}

	overflows := by > 0 && n > math.MaxInt64-by
	underflows := by < 0 && n < math.MinInt64-by
	if overflows || underflows {
		return 0, errOverflow
	}
	return n + by, nil
}

func incrByFloat(c *call) error {
	key := c.key(c.args[1])
	h := c.Get(key)
	s, err := textOf(h)
	if err != nil {
		return err
	}

	by, err := parseFloat(c.args[2])
	if err != nil {
		return err
	}

	sum, err := floatSumOf(s, by)
	if err != nil {
		return err
	}

	c.Put(key, changed(h, []byte(sum)), h.Expires)
	c.Text(sum)
	return nil
}

// floatSumOf returns the stored number s plus by. A nil s counts as 0. Like Redis, it uses a 64-bit
// mantissa and prints up to 17 decimal places, so that 0.1 + 0.2 is 0.3.
func floatSumOf(s []byte, by *big.Float) (string, error) {
	n := new(big.Float).SetPrec(floatBits)
	if s != nil {
		var err error
		if n, err = parseFloat(s); err != nil {
			return "", err
		}
	}

	if n.IsInf() || by.IsInf() {
		return "", errNotFinite
	}

	sum := strings.TrimRight(n.Add(n, by).Text('f', 17), "0")
	sum = strings.TrimSuffix(sum, ".")
	if sum == "-0" {
		sum = "0"
	}
	return sum, nil
}
