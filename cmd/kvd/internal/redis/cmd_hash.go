package redis

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/redis/resp"
)

// Commands on hashes. Package hashpages stores them, and each command is atomic. See command.go for
// the fields of this table, and for call, which holds the arguments and writes the reply.
var hashCommands = collectionCommands([]command{
	{name: "hset", arity: -4, keys: one, flags: writes, rule: canUpdate, on: hset},
	{name: "hmset", arity: -4, keys: one, flags: writes, rule: canUpdate, on: hset},
	{name: "hsetnx", arity: 4, keys: one, flags: writes, rule: canUpdate, on: hsetNX},
	{name: "hget", arity: 3, keys: one, rule: canRead, on: hget},
	{name: "hmget", arity: -3, keys: one, rule: canRead, on: hmget},
	{name: "hgetall", arity: 2, keys: one, rule: canRead, on: hgetAll},
	{name: "hkeys", arity: 2, keys: one, rule: canRead, on: hkeys},
	{name: "hvals", arity: 2, keys: one, rule: canRead, on: hvals},
	{name: "hdel", arity: -3, keys: one, flags: writes, rule: canUpdate, on: hdel},
	{name: "hexists", arity: 3, keys: one, rule: canRead, on: hexists},
	{name: "hlen", arity: 2, keys: one, rule: canRead, on: hlen},
	{name: "hstrlen", arity: 3, keys: one, rule: canRead, on: hstrlen},
	{name: "hincrby", arity: 4, keys: one, flags: writes, rule: canUpdate, on: hincrBy},
	{name: "hincrbyfloat", arity: 4, keys: one, flags: writes, rule: canUpdate, on: hincrByFloat},
	{name: "hrandfield", arity: -2, keys: one, rule: canRead, on: hrandField},
	{name: "hscan", arity: -3, keys: one, rule: canRead, on: scanFields(hashpages.HashKind)},
})

func (c *call) hash() (hashpages.Hash, error) { return c.open(hashpages.HashKind, c.args[1]) }

// open reads a hash or a set.
func (c *call) open(kind hashpages.Kind, arg []byte) (hashpages.Hash, error) {
	h, err := hashpages.Open(&c.Metered, kind, c.key(arg))
	c.countLookup(err != nil || h.Len() > 0)
	return h, err
}

func hset(c *call) error {
	if len(c.args)%2 != 0 {
		return wrongNumber(string(bytes.ToLower(c.args[0])))
	}

	h, err := c.hash()
	if err != nil {
		return err
	}

	fields := make([]hashpages.Field, len(c.args)/2-1)
	for i := range fields {
		fields[i] = hashpages.Field{Name: c.args[2+2*i], Value: c.args[3+2*i]}
	}

	added, err := h.Set(fields...)
	switch {
	case err != nil:
		return err
	case is(c.args[0], "hmset"):
		c.Status("OK")
	default:
		c.Int(added)
	}
	return nil
}

func hsetNX(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	_, exists, err := h.ValueLen(c.args[2])
	if err == nil && !exists {
		_, err = h.Set(hashpages.Field{Name: c.args[2], Value: c.args[3]})
	}
	if err == nil {
		c.replyOneOrZero(!exists)
	}
	return err
}

func hget(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	value, err := h.Value(c.args[2])
	if err == nil {
		c.bulkOrNull(value)
	}
	return err
}

func hmget(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	values, err := h.Values(c.args[2:])
	if err != nil {
		return err
	}
	c.Array(len(values))
	for _, value := range values {
		c.bulkOrNull(value)
	}
	return nil
}

// fields writes names, each followed by its value if withValues is set.
func (c *call) fields(fields []hashpages.Field, withValues bool) {
	for _, f := range fields {
		c.Bulk(f.Name)
		if withValues {
			c.Bulk(f.Value)
		}
	}
}

// fieldArray writes the same as fields, as an array.
func (c *call) fieldArray(fields []hashpages.Field, withValues bool) {
	if withValues {
		c.Array(2 * len(fields))
	} else {
		c.Array(len(fields))
	}
	c.fields(fields, withValues)
}

func hgetAll(c *call) error { return c.allFields(true, true) }
func hkeys(c *call) error   { return c.allFields(true, false) }
func hvals(c *call) error   { return c.allFields(false, true) }

// allFields replies with the names, the values or both of all fields. It allocates the reply once,
// and decodes only a few pages at a time.
func (c *call) allFields(withNames, withValues bool) error {
	h, err := c.hash()
	if err != nil {
		return err
	}

	size := int64(0) // of the reply, if it is known
	if withNames && withValues {
		const framing = 2 * len("$0\r\n\r\n") // of a typical field, beyond what Bytes counts
		size = min(h.Bytes()+h.Len()*int64(framing), resp.MaxBytes)
		c.Map(int(h.Len()))
	} else {
		c.Array(int(h.Len()))
	}

	return h.Each(withValues, func(fields []hashpages.Field) {
		// If the command runs on an event loop, reading the pages of a large hash fails, and the
		// command is repeated on its own goroutine; see eventloop.go. The reply is therefore
		// allocated only here, once the first pages have been read.
		c.Grow(int(size))
		size = 0
		for _, f := range fields {
			if withNames {
				c.Bulk(f.Name)
			}
			if withValues {
				c.Bulk(f.Value)
			}
		}
	})
}

func hdel(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	removed, err := h.Delete(c.args[2:])
	if err == nil {
		c.Int(removed)
	}
	return err
}

func hexists(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	_, exists, err := h.ValueLen(c.args[2])
	if err == nil {
		c.replyOneOrZero(exists)
	}
	return err
}

func hlen(c *call) error {
	h, err := c.hash()
	if err == nil {
		c.Int(h.Len())
	}
	return err
}

func hstrlen(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	size, _, err := h.ValueLen(c.args[2])
	if err == nil {
		c.Int(int64(size))
	}
	return err
}

// updateField replaces the value of the command's field, nil if it is absent, with the result of
// update.
func (c *call) updateField(update func(old []byte) ([]byte, error)) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	value, err := h.Value(c.args[2])
	if err == nil {
		value, err = update(value)
	}
	if err == nil {
		_, err = h.Set(hashpages.Field{Name: c.args[2], Value: value})
	}
	return err
}

func hincrBy(c *call) error {
	by, err := parseInt(c.args[3])
	if err != nil {
		return err
	}

	var sum int64
	err = c.updateField(func(old []byte) (_ []byte, err error) {
		sum, err = sumOf(old, by)
		return strconv.AppendInt(nil, sum, 10), err
	})
	switch err {
	case nil:
		c.Int(sum)
	case errNoInt:
		return replyError("ERR hash value is not an integer")
	}
	return err
}

func hincrByFloat(c *call) error {
	by, err := parseFloat(c.args[3])
	switch {
	case err != nil:
		return err
	case by.IsInf():
		return replyError("ERR value is NaN or Infinity")
	}

	var sum string
	err = c.updateField(func(old []byte) (_ []byte, err error) {
		sum, err = floatSumOf(old, by)
		return []byte(sum), err
	})
	switch err {
	case nil:
		c.Text(sum)
	case errNoFloat:
		return replyError("ERR hash value is not a float")
	}
	return err
}

// scanFields returns the handler of HSCAN or SSCAN.
func scanFields(kind hashpages.Kind) func(c *call) error {
	return func(c *call) error {
		o, err := parseScan(c.name, c.args[2], c.args[3:])
		if err != nil {
			return err
		}

		h, err := c.open(kind, c.args[1])
		if err != nil {
			return err
		}

		withValues := kind == hashpages.HashKind && !o.noValues
		fields, next, err := h.Scan(o.cursor, o.count, withValues)
		pattern := c.matcherOf(o.pattern)
		fields = slices.DeleteFunc(fields,
			func(f hashpages.Field) bool { return !pattern.matches(f.Name) })
		c.Array(2)
		c.Text(strconv.FormatUint(next, 10))
		c.fieldArray(fields, withValues)
		return cmp.Or(err, pattern.err)
	}
}

// hrandField implements HRANDFIELD key [count [WITHVALUES]].
func hrandField(c *call) error {
	withValues := len(c.args) == 4 && is(c.args[3], "withvalues")
	if len(c.args) > 3 && !withValues {
		return errSyntax
	}

	h, err := c.hash()
	if err != nil {
		return err
	}

	n, isDistinct, err := c.randomCount()
	if err != nil {
		return err
	}

	fields, err := h.Random(n, isDistinct, withValues)
	switch {
	case err != nil:
		return err
	case len(c.args) == 2 && len(fields) == 0:
		c.Null()
	case len(c.args) == 2:
		c.Bulk(fields[0].Name)
	case c.V3 && withValues:
		c.Array(len(fields))
		for i := range fields {
			c.fieldArray(fields[i:i+1], true)
		}
	default:
		c.fieldArray(fields, withValues)
	}

	return nil
}
