package redis

import (
	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/kv"
)

// Commands on strings. command.go explains the fields and the flags of this table. SET and its
// variants are implemented in cmd_set.go. The argument of setFor is the unit of the TTL, in
// milliseconds.
var stringCommands = []command{
	{name: "get", arity: 2, keys: one, flags: plain, rule: canRead, on: get},
	{name: "set", arity: -3, keys: one, flags: writes | plain, rule: setRule, on: set},
	{name: "setnx", arity: 3, keys: one, flags: writes, rule: canUpdate, on: setNX},
	{name: "setex", arity: 4, keys: one, flags: writes | plain, rule: canWrite, on: setFor(second)},
	{name: "psetex", arity: 4, keys: one, flags: writes | plain, rule: canWrite, on: setFor(1)},
	{name: "getset", arity: 3, keys: one, flags: writes | returning, rule: canUpdate, on: getSet},
	{name: "getdel", arity: 2, keys: one, flags: writes | returning, rule: canUpdate, on: getDel},
	{name: "getex", arity: -2, keys: one, flags: writes | loose | returning, rule: canUpdate,
		on: getEx},
	{name: "strlen", arity: 2, keys: one, flags: plain, rule: canRead, on: strlen},
	{name: "append", arity: 3, keys: one, flags: writes, rule: canUpdate, on: appendText},
	{name: "getrange", arity: 4, keys: one, flags: plain, rule: canRead, on: getRange},
	{name: "substr", arity: 4, keys: one, flags: plain, rule: canRead, on: getRange},
	{name: "setrange", arity: 4, keys: one, flags: writes, rule: canUpdate, on: setRange},
	{name: "mget", arity: -2, keys: all, rule: canRead, on: mget},
	{name: "mset", arity: -3, keys: pairs, flags: writes, rule: canWrite, on: mset},
	{name: "msetnx", arity: -3, keys: pairs, flags: writes | atomicWrite, rule: canUpdate,
		on: msetNX},
	{name: "msetex", arity: -4, keys: counted, flags: writes | atomicWrite,
		rule: msetExRule, on: msetEx},
}

func get(c *call) error {
	s, err := textOf(c.Get(c.key(c.args[1])))
	if err == nil {
		c.bulkOrNull(s)
	}
	return err
}

func (c *call) bulkOrNull(s []byte) {
	if s == nil {
		c.Null()
		return
	}
	c.Bulk(s)
}

func (c *call) replyOneOrZero(is bool) {
	if is {
		c.Int(1)
		return
	}
	c.Int(0)
}

func getDel(c *call) error {
	key := c.key(c.args[1])
	old, err := textOf(c.Get(key))
	if err == nil {
		if old != nil {
			c.Delete(key)
		}
		c.bulkOrNull(old)
	}
	return err
}

// getEx implements GETEX key [expiry option | PERSIST].
func getEx(c *call) error {
	keepsExpiry := len(c.args) == 2
	persists := len(c.args) == 3 && is(c.args[2], "persist")
	var o setOptions
	var invalidTime error // as in Redis, it is reported only for a string that exists
	if !keepsExpiry && !persists {
		// The options begin at argument 2. parseSet fails with errSyntax, or for an invalid time.
		o, invalidTime = parseSet(c, 2)
		lacksExpiry := invalidTime == nil && o.expiry == frontend.Expiry{}
		hasSetOption := o.isGet || o.ifAbsent || o.ifPresent || o.ifEqual != nil
		if invalidTime == errSyntax || lacksExpiry || hasSetOption {
			return errSyntax
		}
	}

	key := c.key(c.args[1])
	h := c.Get(key)
	s, err := textOf(h)
	if err != nil {
		return err
	}
	if s != nil && invalidTime != nil {
		return invalidTime
	}

	setsOrRemovesExpiry := o.expiry != frontend.Expiry{} || h.Expires > 0
	if s != nil && !keepsExpiry && setsOrRemovesExpiry {
		o.expiry.Put(c, key, h.Value)
	}
	c.bulkOrNull(s)
	return nil
}

func strlen(c *call) error {
	s, err := textOf(c.Get(c.key(c.args[1])))
	if err == nil {
		c.Int(int64(len(s)))
	}
	return err
}

func appendText(c *call) error {
	key := c.key(c.args[1])
	h, s, err := c.readForEdit(key)
	if err != nil {
		return err
	}

	// Unlike the padding of SETRANGE, the new bytes were reserved with the request.
	next := append(c.editable(key, s, len(c.args[2])), c.args[2]...)
	c.putEdited(key, h, next)
	c.Int(int64(len(next)))
	return nil
}

func getRange(c *call) error {
	s, from, to, err := textAndRange(c)
	if err != nil {
		return err
	}
	from, to = within(from, to, int64(len(s)))
	c.Bulk(s[from:to])
	return nil
}

// textAndRange reads the arguments "key first last".
func textAndRange(c *call) (s []byte, from, to int64, err error) {
	if from, err = parseInt(c.args[2]); err == nil {
		to, err = parseInt(c.args[3])
	}
	if err == nil {
		s, err = textOf(c.Get(c.key(c.args[1])))
	}
	return s, from, to, err
}

// within converts the inclusive range [from, to] into a half-open range that is clamped to size.
// Negative positions count from the end.
func within(from, to, size int64) (first, end int64) {
	if from < 0 && to < 0 && from > to {
		return 0, 0
	}
	if from < 0 {
		from = max(from+size, 0)
	}
	if to < 0 {
		to = max(to+size, 0)
	}
	to = min(to, size-1)
	if from > to {
		return 0, 0
	}
	return from, to + 1
}

func setRange(c *call) error {
	at, err := parseInt(c.args[2])
	switch {
	case err != nil:
		return err
	case at < 0:
		return replyError("ERR offset is out of range")
	}

	key := c.key(c.args[1])
	part := c.args[3]
	h, s, err := c.readForEdit(key)
	if err != nil {
		return err
	}
	if len(part) == 0 {
		c.Int(int64(len(s)))
		return nil
	}

	const tooLong = "string exceeds maximum allowed size (proto-max-bulk-len)"
	const maxRedisBytes = 512 << 20
	switch size := int64(len(part)); {
	case at > maxRedisBytes-size:
		return replyError("ERR " + tooLong)
	case at > kv.MaxValueBytes-size:
		return limitError(tooLong)
	}

	next, err := c.padded(key, s, int(at)+len(part))
	if err != nil {
		return err
	}

	copy(next[at:], part)
	c.putEdited(key, h, next)
	c.Int(int64(len(next)))
	return nil
}

func mget(c *call) error {
	c.Array(len(c.args) - 1)
	for _, k := range c.args[1:] {
		s, err := textOf(c.Get(c.key(k)))
		if err != nil {
			s = nil // MGET replies with null for a value of another type
		}
		c.bulkOrNull(s)
	}
	return nil
}
