package redis

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"strconv"
)

// Commands on hashes. A hash is stored as a single value, so each command is atomic.
var hashCommands = []command{
	{name: "hset", arity: -4, keys: one, flags: writes, rule: canUpdate, on: hset},
	{name: "hmset", arity: -4, keys: one, flags: writes, rule: canUpdate, on: hset},
	{name: "hsetnx", arity: 4, keys: one, flags: writes, rule: canUpdate, on: hsetNX},
	{name: "hget", arity: 3, keys: one, rule: canRead, on: hget},
	{name: "hmget", arity: -3, keys: one, rule: canRead, on: hmget},
	{name: "hgetall", arity: 2, keys: one, rule: canRead, on: hgetAll},
	{name: "hkeys", arity: 2, keys: one, rule: canRead,
		on: hlist(func(f field) []byte { return f.name })},
	{name: "hvals", arity: 2, keys: one, rule: canRead,
		on: hlist(func(f field) []byte { return f.value })},
	{name: "hdel", arity: -3, keys: one, flags: writes, rule: canUpdate, on: hdel},
	{name: "hexists", arity: 3, keys: one, rule: canRead, on: hexists},
	{name: "hlen", arity: 2, keys: one, rule: canRead, on: hlen},
	{name: "hstrlen", arity: 3, keys: one, rule: canRead, on: hstrlen},
	{name: "hincrby", arity: 4, keys: one, flags: writes, rule: canUpdate, on: hincrBy},
	{name: "hincrbyfloat", arity: 4, keys: one, flags: writes, rule: canUpdate, on: hincrByFloat},
	{name: "hrandfield", arity: -2, keys: one, rule: canRead, on: hrandField},
	{name: "hscan", arity: -3, keys: one, rule: canRead, on: hscan},
}

// hash is a decoded hash that a command may modify.
type hash struct {
	key     []byte
	expires int64
	fields  []field
	index   map[string]int // field positions by name; built by findMany
}

func (c *call) hash() (h hash, err error) {
	h.key = c.key(c.args[1])
	held := c.Get(h.key)
	h.expires = held.Expires
	h.fields, err = hashOf(held)
	return h, err
}

func (h *hash) find(name []byte) int {
	return slices.IndexFunc(h.fields, func(f field) bool { return bytes.Equal(f.name, name) })
}

// findMany is like find, but builds an index for repeated lookups.
func (h *hash) findMany(name []byte) int {
	if h.index == nil {
		h.index = make(map[string]int, len(h.fields))
		for i, f := range h.fields {
			h.index[string(f.name)] = i
		}
	}
	if i, ok := h.index[string(name)]; ok {
		return i
	}
	return -1
}

// value returns the value of field i, or nil if i is negative.
func (h *hash) value(i int) []byte {
	if i < 0 {
		return nil
	}
	return h.fields[i].value
}

func (h *hash) set(i int, name, value []byte) {
	if i >= 0 {
		h.fields[i].value = value
		return
	}
	if h.fields = append(h.fields, field{name, value}); h.index != nil {
		h.index[string(name)] = len(h.fields) - 1
	}
}

// store writes the hash to its key. An empty hash deletes the key.
func (h *hash) store(c *call) {
	if len(h.fields) == 0 {
		c.Delete(h.key)
		return
	}
	c.Put(h.key, storedHash(h.fields), h.expires)
}

func hset(c *call) error {
	if len(c.args)%2 != 0 {
		return wrongNumber(string(bytes.ToLower(c.args[0])))
	}
	h, err := c.hash()
	if err != nil {
		return err
	}
	had := len(h.fields)
	find := h.find
	if len(c.args) > 4 {
		find = h.findMany
	}
	for i := 2; i < len(c.args); i += 2 {
		h.set(find(c.args[i]), c.args[i], c.args[i+1])
	}
	h.store(c)
	if is(c.args[0], "hmset") {
		c.Status("OK")
		return nil
	}
	c.Int(int64(len(h.fields) - had))
	return nil
}

func hsetNX(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	isAbsent := h.find(c.args[2]) < 0
	if isAbsent {
		h.set(-1, c.args[2], c.args[3])
		h.store(c)
	}
	c.count(isAbsent)
	return nil
}

func hget(c *call) error {
	h, err := c.hash()
	if err == nil {
		c.bulkOrNull(h.value(h.find(c.args[2])))
	}
	return err
}

func hmget(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	c.Array(len(c.args) - 2)
	for _, name := range c.args[2:] {
		c.bulkOrNull(h.value(h.findMany(name)))
	}
	return nil
}

func hgetAll(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	c.Map(len(h.fields))
	for _, f := range h.fields {
		c.Bulk(f.name)
		c.Bulk(f.value)
	}
	return nil
}

func hlist(part func(f field) []byte) func(c *call) error {
	return func(c *call) error {
		h, err := c.hash()
		if err != nil {
			return err
		}
		c.Array(len(h.fields))
		for _, f := range h.fields {
			c.Bulk(part(f))
		}
		return nil
	}
}

func hdel(c *call) error {
	h, err := c.hash()
	if err != nil {
		return err
	}
	gone := make(map[string]bool, len(c.args)-2)
	for _, name := range c.args[2:] {
		gone[string(name)] = true
	}
	had := len(h.fields)
	h.fields = slices.DeleteFunc(h.fields, func(f field) bool { return gone[string(f.name)] })
	if len(h.fields) < had {
		h.store(c)
	}
	c.Int(int64(had - len(h.fields)))
	return nil
}

func hexists(c *call) error {
	h, err := c.hash()
	if err == nil {
		c.count(h.find(c.args[2]) >= 0)
	}
	return err
}

func hlen(c *call) error {
	h, err := c.hash()
	if err == nil {
		c.Int(int64(len(h.fields)))
	}
	return err
}

func hstrlen(c *call) error {
	h, err := c.hash()
	if err == nil {
		c.Int(int64(len(h.value(h.find(c.args[2])))))
	}
	return err
}

func hincrBy(c *call) error {
	by, err := parseInt(c.args[3])
	if err != nil {
		return err
	}
	h, err := c.hash()
	if err != nil {
		return err
	}
	i := h.find(c.args[2])
	sum, err := sumOf(h.value(i), by)
	switch err {
	case nil:
	case errNoInt:
		return replyError("ERR hash value is not an integer")
	default:
		return err
	}
	h.set(i, c.args[2], strconv.AppendInt(nil, sum, 10))
	h.store(c)
	c.Int(sum)
	return nil
}

func hincrByFloat(c *call) error {
	by, err := parseFloat(c.args[3])
	switch {
	case err != nil:
		return err
	case by.IsInf():
		return replyError("ERR value is NaN or Infinity")
	}
	h, err := c.hash()
	if err != nil {
		return err
	}
	i := h.find(c.args[2])
	sum, err := floatSumOf(h.value(i), by)
	switch err {
	case nil:
	case errNoFloat:
		return replyError("ERR hash value is not a float")
	default:
		return err
	}
	h.set(i, c.args[2], []byte(sum))
	h.store(c)
	c.Text(sum)
	return nil
}

// hscan returns all matching fields in one reply, as Redis does for small hashes, because the whole
// hash has been read anyway.
func hscan(c *call) error {
	o, err := parseScan(c.args[2], c.args[3:], true)
	if err != nil {
		return err
	}
	h, err := c.hash()
	if err != nil {
		return err
	}
	found := h.fields[:0]
	for _, f := range h.fields {
		if o.matches(f.name) {
			found = append(found, f)
		}
	}
	c.Array(2)
	c.Text("0")
	each := 2
	if o.noValues {
		each = 1
	}
	c.Array(each * len(found))
	for _, f := range found {
		if c.Bulk(f.name); !o.noValues {
			c.Bulk(f.value)
		}
	}
	return nil
}

// hrandField implements HRANDFIELD key [count [WITHVALUES]]. A positive count returns distinct
// fields, and a negative count allows repeats.
func hrandField(c *call) error {
	withValues := len(c.args) == 4 && is(c.args[3], "withvalues")
	if len(c.args) > 3 && !withValues {
		return errSyntax
	}
	h, err := c.hash()
	if err != nil {
		return err
	}
	if len(c.args) == 2 {
		if len(h.fields) == 0 {
			c.Null()
			return nil
		}
		c.Bulk(h.fields[rand.IntN(len(h.fields))].name)
		return nil
	}
	n, err := parseInt(c.args[2])
	if err != nil {
		return err
	}
	const most = 1 << 20
	var picks []int
	switch size := len(h.fields); {
	case n < -most:
		return replyError("ERR value is out of range")
	case n >= 0:
		if picks = rand.Perm(size); n < int64(size) {
			picks = picks[:n]
		} else {
			slices.Sort(picks) // all fields, in the order of HGETALL
		}
	case size > 0:
		for range -n {
			picks = append(picks, rand.IntN(size))
		}
	}
	if c.V3 || !withValues {
		c.Array(len(picks))
	} else {
		c.Array(2 * len(picks))
	}
	for _, i := range picks {
		if withValues && c.V3 {
			c.Array(2)
		}
		if c.Bulk(h.fields[i].name); withValues {
			c.Bulk(h.fields[i].value)
		}
	}
	return nil
}
