package redis

import (
	"bytes"
	"math"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

// Commands on keys of any type. command.go explains the fields and the flags of this table. In the
// functions below, Get and Has return the version 0 for a key that does not exist.
var keyCommands = []command{
	{name: "del", arity: -2, keys: all, flags: writes | loose | valueless, rule: canWrite, on: del},
	{name: "unlink", arity: -2, keys: all, flags: writes | loose | valueless,
		rule: canWrite, on: del},
	{name: "delex", arity: -2, keys: one, flags: writes, rule: delExRule, on: delEx},
	{name: "delifeq", arity: 3, keys: one, flags: writes, rule: canUpdate, on: delIfEqual},
	{name: "exists", arity: -2, keys: all, flags: plain | valueless, rule: canRead, on: exists},
	{name: "touch", arity: -2, keys: all, flags: valueless, rule: canRead, on: exists},
	{name: "type", arity: 2, keys: one, rule: canRead, on: typeName},
	{name: "memory", arity: -3, keys: keys{first: 2, last: 2, step: 1}, rule: canRead,
		on: memoryCommand},
	{name: "expire", arity: -3, keys: one, flags: writes | loose, rule: canUpdate,
		on: expire(unit{size: second})},
	{name: "pexpire", arity: -3, keys: one, flags: writes | loose, rule: canUpdate,
		on: expire(unit{size: 1})},
	{name: "expireat", arity: -3, keys: one, flags: writes | loose, rule: canUpdate,
		on: expire(unit{size: second, isTime: true})},
	{name: "pexpireat", arity: -3, keys: one, flags: writes | loose, rule: canUpdate,
		on: expire(unit{size: 1, isTime: true})},
	{name: "persist", arity: 2, keys: one, flags: writes | loose, rule: canUpdate, on: persist},
	{name: "ttl", arity: 2, keys: one, flags: timed, rule: canRead,
		on: ttlCommand(unit{size: second})},
	{name: "pttl", arity: 2, keys: one, flags: timed, rule: canRead,
		on: ttlCommand(unit{size: 1})},
	{name: "expiretime", arity: 2, keys: one, flags: timed, rule: canRead,
		on: ttlCommand(unit{size: second, isTime: true})},
	{name: "pexpiretime", arity: 2, keys: one, flags: timed, rule: canRead,
		on: ttlCommand(unit{size: 1, isTime: true})},
}

const second = 1000 // ms

// unit is the form in which a command gives an expiry.
type unit struct {
	size   int64 // milliseconds per unit
	isTime bool  // a Unix time, not a TTL
}

// unitOf returns the unit of EX, PX, EXAT or PXAT, and the zero unit for any other option.
func unitOf(option []byte) unit {
	switch {
	case is(option, "ex"):
		return unit{size: second}
	case is(option, "px"):
		return unit{size: 1}
	case is(option, "exat"):
		return unit{size: second, isTime: true}
	case is(option, "pxat"):
		return unit{size: 1, isTime: true}
	}
	return unit{}
}

// parseExpiry parses the expiry of a value that is written, which must be positive.
func (u unit) parseExpiry(c *call, arg []byte) (frontend.Expiry, error) {
	n, err := parseInt(arg)
	if err != nil {
		return frontend.Expiry{}, err
	}
	end, ok := u.expiry(n)
	if n <= 0 || !ok {
		return frontend.Expiry{}, invalidExpiry(c)
	}
	return end, nil
}

// EndOf converts an expiry option of SET, such as EX 60, to an expiry time. Both now and the result
// are in milliseconds since 1970.
func EndOf(option, number []byte, now int64) (end int64, ok bool) {
	u := unitOf(option)
	n, err := parseInt(number)
	if u.size == 0 || err != nil || n <= 0 {
		return 0, false
	}
	e, ok := u.expiry(n)
	if e.TTL > 0 {
		return min(now+e.TTL, wire.MaxExpires), true
	}
	return e.At, ok
}

// expiry converts a number of units. It reports false if the resulting time could overflow.
func (u unit) expiry(n int64) (e frontend.Expiry, ok bool) {
	if n > math.MaxInt64/u.size || n < math.MinInt64/u.size {
		return e, false
	}
	n *= u.size
	switch {
	case n <= 0:
		e.TTL = -1 // already expired
	case u.isTime:
		e.At = min(n, wire.MaxExpires)
	case n > math.MaxInt64-wire.MaxExpires:
		return e, false
	default:
		e.TTL = n
	}
	return e, true
}

func invalidExpiry(c *call) error {
	return refuse("ERR invalid expire time in '%s' command", bytes.ToLower(c.args[0]))
}

func del(c *call) error {
	n := int64(0)
	for _, k := range c.args[1:] {
		if key := c.key(k); c.Has(key).Version > 0 {
			c.Delete(key)
			n++
		}
	}
	c.Int(n)
	return nil
}

// delEx implements DELEX key [IFEQ value | IFNE value], a conditional delete.
func delEx(c *call) error {
	if len(c.args) == 2 {
		return del(c)
	}
	isEqual := is(c.args[2], "ifeq")
	if len(c.args) != 4 || (!isEqual && !is(c.args[2], "ifne")) {
		return errSyntax
	}
	err := delWhere(c, func(s []byte) bool { return bytes.Equal(s, c.args[3]) == isEqual })
	if err == errType {
		return replyError("ERR Key should be of string type if conditions are specified")
	}
	return err
}

func delIfEqual(c *call) error {
	return delWhere(c, func(s []byte) bool { return bytes.Equal(s, c.args[2]) })
}

func delWhere(c *call, isMet func(s []byte) bool) error {
	key := c.key(c.args[1])
	s, err := textOf(c.Get(key))
	if err != nil {
		return err
	}
	deletes := s != nil && isMet(s)
	if deletes {
		c.Delete(key)
	}
	c.replyOneOrZero(deletes)
	return nil
}

func exists(c *call) error {
	n := int64(0)
	for _, k := range c.args[1:] {
		if c.Has(c.key(k)).Version > 0 {
			n++
		}
	}
	c.Int(n)
	return nil
}

func typeName(c *call) error {
	c.Status(nameOfType(c.Get(c.key(c.args[1]))))
	return nil
}

func nameOfType(h localtxn.Held) string {
	if h.Version == 0 {
		return "none"
	}
	switch kind, _, _ := frontend.TypeOf(h.Value); kind {
	case frontend.HashType:
		return "hash"
	case frontend.SetType:
		return "set"
	case frontend.SortedSetType:
		return "zset"
	case frontend.ListType:
		return "list"
	}
	return "string"
}

// memoryCommand implements MEMORY USAGE key. It reports the size of the key and its value.
func memoryCommand(c *call) error {
	if !is(c.args[1], "usage") {
		return refuse("ERR unknown subcommand '%s': only MEMORY USAGE is supported", c.args[1])
	}
	h := c.Get(c.key(c.args[2]))
	if h.Version == 0 {
		c.Null()
		return nil
	}
	c.Int(int64(len(c.args[2])) + hashpages.StoredBytes(h.Value))
	return nil
}

// expire returns EXPIRE or one of its variants, which differ in the unit of their argument.
func expire(u unit) func(c *call) error {
	return func(c *call) error {
		n, err := parseInt(c.args[2])
		if err != nil {
			return err
		}

		end, ok := u.expiry(n)
		if !ok {
			return invalidExpiry(c)
		}

		isMet, err := expiryCondition(c.args[3:])
		if err != nil {
			return err
		}

		key := c.key(c.args[1])
		h := c.Get(key)
		applies := h.Version > 0 && isMet(h.Expires, func() int64 { return end.Time(c) })
		if applies {
			end.Put(c, key, h.Value)
		}
		c.replyOneOrZero(applies)
		return nil
	}
}

// expiryCondition parses NX, XX, GT and LT into a predicate on the old expiry (0 for none) and the
// new one. The new one is computed only for a comparison, because that may need the store's clock.
func expiryCondition(options [][]byte) (func(old int64, next func() int64) bool, error) {
	var nx, xx, gt, lt bool
	for _, o := range options {
		switch {
		case is(o, "nx"):
			nx = true
		case is(o, "xx"):
			xx = true
		case is(o, "gt"):
			gt = true
		case is(o, "lt"):
			lt = true
		default:
			return nil, refuse("ERR Unsupported option %s", o)
		}
	}

	hasOtherCondition := xx || gt || lt
	if nx && hasOtherCondition {
		return nil, replyError(
			"ERR NX and XX, GT or LT options at the same time are not compatible")
	}
	if gt && lt {
		return nil, replyError("ERR GT and LT options at the same time are not compatible")
	}

	return func(old int64, next func() int64) bool {
		// GT and LT treat a key without an expiry as one that expires infinitely late.
		hasExpiry := old != 0
		switch {
		case nx && hasExpiry, xx && !hasExpiry:
			return false
		case gt:
			return hasExpiry && next() > old
		case lt:
			return !hasExpiry || next() < old
		}
		return true
	}, nil
}

func persist(c *call) error {
	key := c.key(c.args[1])
	h := c.Get(key)
	if h.Expires > 0 {
		c.Put(key, h.Value, 0)
	}
	c.replyOneOrZero(h.Expires > 0)
	return nil
}

// ttlCommand returns TTL or one of its variants. It rounds to the nearest unit.
func ttlCommand(u unit) func(c *call) error {
	return func(c *call) error {
		const none, never = -2, -1 // the replies for a missing key, and for one without an expiry
		key := c.key(c.args[1])
		switch ttl, exists := c.TTL(key); {
		case !exists:
			c.Int(none)
		case ttl == 0:
			c.Int(never)
		case u.isTime:
			c.Int((c.Txn.Has(key).Expires + u.size/2) / u.size)
		default:
			c.Int((ttl + u.size/2) / u.size)
		}
		return nil
	}
}
