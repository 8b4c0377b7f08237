package redis

import (
	"bytes"
	"slices"

	"kvd/cmd/kvd/door"
	"kvd/lsm/kv"
	"kvd/replication"
)

// Commands on strings.
var stringCommands = []command{
	{name: "get", arity: 2, keys: one, on: get},
	{name: "set", arity: -3, keys: one, flags: writes, on: set},
	{name: "setnx", arity: 3, keys: one, flags: writes, on: setNX},
	{name: "setex", arity: 4, keys: one, flags: writes, on: setFor(second)},
	{name: "psetex", arity: 4, keys: one, flags: writes, on: setFor(1)},
	{name: "getset", arity: 3, keys: one, flags: writes, on: getSet},
	{name: "getdel", arity: 2, keys: one, flags: writes, on: getDel},
	{name: "getex", arity: -2, keys: one, flags: writes | loose, on: getEx},
	{name: "strlen", arity: 2, keys: one, on: strlen},
	{name: "append", arity: 3, keys: one, flags: writes, on: appendText},
	{name: "getrange", arity: 4, keys: one, on: getRange},
	{name: "substr", arity: 4, keys: one, on: getRange},
	{name: "setrange", arity: 4, keys: one, flags: writes, on: setRange},
	{name: "mget", arity: -2, keys: all, on: mget},
	{name: "mset", arity: -3, keys: both, flags: writes, on: mset},
	{name: "msetnx", arity: -3, keys: both, flags: writes | atOnce, on: msetNX},
	{name: "msetex", arity: -4, keys: counted, flags: writes | atOnce, on: msetEx},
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

// setOptions are the options of SET, which GETEX and MSETEX also use.
type setOptions struct {
	isGet, ifAbsent, ifPresent, keepTTL bool
	ifEqual                             []byte // the value of IFEQ, or nil
	expiry                              door.Expiry
}

// parseSet parses the options in c.args[from:].
func parseSet(c *call, from int) (o setOptions, err error) {
	var timed unit // an expiry option may be repeated, and the last one counts
	for i := from; i < len(c.args); i++ {
		a := c.args[i]
		hasNext := i+1 < len(c.args)
		unit := unitOf(a)
		switch {
		case is(a, "nx"):
			o.ifAbsent = true
		case is(a, "xx"):
			o.ifPresent = true
		case is(a, "get"):
			o.isGet = true
		case is(a, "keepttl") && timed.size == 0:
			o.keepTTL = true
		case is(a, "ifeq") && hasNext && o.ifEqual == nil:
			i++
			o.ifEqual = c.args[i]
		case unit.size > 0 && hasNext && (timed.size == 0 || timed == unit) && !o.keepTTL:
			i++
			timed = unit
			if o.expiry, err = unit.parseExpiry(c, c.args[i]); err != nil {
				return o, err
			}
		default:
			return o, errSyntax
		}
	}
	if o.ifAbsent && o.ifPresent || o.ifEqual != nil && (o.ifAbsent || o.ifPresent) {
		return o, errSyntax
	}
	return o, nil
}

func set(c *call) error {
	o, err := parseSet(c, 3)
	if err != nil {
		return err
	}
	key := c.key(c.args[1])
	var old replication.Held
	var text []byte
	hasCondition := o.ifAbsent || o.ifPresent || o.ifEqual != nil
	if hasCondition || o.isGet || o.keepTTL {
		old = c.Get(key)
	}
	if o.isGet || o.ifEqual != nil {
		if text, err = textOf(old); err != nil {
			return err
		}
	}
	isMet := !(o.ifAbsent && old.Version > 0 || o.ifPresent && old.Version == 0 ||
		o.ifEqual != nil && (text == nil || !bytes.Equal(text, o.ifEqual)))
	if o.keepTTL {
		o.expiry.At = old.Expires
	}
	if isMet {
		o.expiry.Put(c, key, stored(c.args[2]))
	}
	switch {
	case o.isGet:
		c.bulkOrNull(text)
	case isMet:
		c.Status("OK")
	default:
		c.Null()
	}
	return nil
}

func setNX(c *call) error {
	key := c.key(c.args[1])
	isAbsent := c.Get(key).Version == 0
	if isAbsent {
		c.Put(key, stored(c.args[2]), 0)
	}
	c.count(isAbsent)
	return nil
}

// count replies with 1 for true and 0 for false.
func (c *call) count(is bool) {
	if is {
		c.Int(1)
		return
	}
	c.Int(0)
}

func setFor(size int64) func(c *call) error {
	return func(c *call) error {
		end, err := unit{size: size}.parseExpiry(c, c.args[2])
		if err == nil {
			end.Put(c, c.key(c.args[1]), stored(c.args[3]))
			c.Status("OK")
		}
		return err
	}
}

func getSet(c *call) error {
	key := c.key(c.args[1])
	old, err := textOf(c.Get(key))
	if err == nil {
		c.Put(key, stored(c.args[2]), 0)
		c.bulkOrNull(old)
	}
	return err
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

func getEx(c *call) error {
	isKept := len(c.args) == 2
	var o setOptions
	if !isKept && !(len(c.args) == 3 && is(c.args[2], "persist")) {
		var err error
		if o, err = parseSet(c, 2); err != nil {
			return err
		}
		if o.expiry == (door.Expiry{}) || o.isGet || o.ifAbsent || o.ifPresent || o.ifEqual != nil {
			return errSyntax
		}
	}
	key := c.key(c.args[1])
	h := c.Get(key)
	s, err := textOf(h)
	if err != nil {
		return err
	}
	if s != nil && !isKept && (o.expiry != door.Expiry{} || h.Expires > 0) {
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
	h := c.Get(key)
	s, err := textOf(h)
	if err != nil {
		return err
	}
	s = slices.Concat(s, c.args[2])
	c.Put(key, changed(h, s), h.Expires)
	c.Int(int64(len(s)))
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
	if to = min(to, size-1); from > to {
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
	key, part := c.key(c.args[1]), c.args[3]
	h := c.Get(key)
	s, err := textOf(h)
	if err != nil {
		return err
	}
	if len(part) == 0 {
		c.Int(int64(len(s)))
		return nil
	}
	if at > kv.MaxValueBytes || at+int64(len(part)) > kv.MaxValueBytes {
		return replyError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
	}
	next := make([]byte, max(len(s), int(at)+len(part)))
	copy(next, s)
	copy(next[at:], part)
	c.Put(key, changed(h, next), h.Expires)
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

func mset(c *call) error {
	if len(c.args)%2 == 0 {
		return wrongNumber("mset")
	}
	for i := 1; i < len(c.args); i += 2 {
		c.Put(c.key(c.args[i]), stored(c.args[i+1]), 0)
	}
	c.Status("OK")
	return nil
}

func msetNX(c *call) error {
	if len(c.args)%2 == 0 {
		return wrongNumber("msetnx")
	}
	for i := 1; i < len(c.args); i += 2 {
		if c.Get(c.key(c.args[i])).Version > 0 {
			c.Int(0)
			return nil
		}
	}
	for i := 1; i < len(c.args); i += 2 {
		c.Put(c.key(c.args[i]), stored(c.args[i+1]), 0)
	}
	c.Int(1)
	return nil
}

// msetEx implements MSETEX numkeys key value ... [NX | XX] [expiry option].
func msetEx(c *call) error {
	n, err := parseInt(c.args[1])
	if err != nil || n < 1 || n > int64(len(c.args)-2)/2 {
		return replyError("ERR invalid numkeys value")
	}
	end := 2 + 2*int(n)
	o, err := parseSet(c, end)
	switch {
	case err != nil:
		return err
	case o.isGet || o.ifEqual != nil:
		return errSyntax
	}
	for i := 2; i < end && (o.ifAbsent || o.ifPresent); i += 2 {
		if isAbsent := c.Get(c.key(c.args[i])).Version == 0; isAbsent != o.ifAbsent {
			c.Int(0)
			return nil
		}
	}
	for i := 2; i < end; i += 2 {
		key := c.key(c.args[i])
		if o.keepTTL {
			o.expiry.At = c.Get(key).Expires
		}
		o.expiry.Put(c, key, stored(c.args[i+1]))
	}
	c.Int(1)
	return nil
}
