package redis

import (
	"bytes"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/localtxn"
)

// This file implements SET and its variants, whose entries of the command table are in
// cmd_string.go. The commands on the data type "set" are in cmd_sets.go. The function stored
// encodes a string for the store, and textOf decodes it; see value.go. The last argument of c.Put
// is the expiry time, or 0 for none.

// setOptions are the options of SET, which GETEX and MSETEX also use.
type setOptions struct {
	isGet, ifAbsent, ifPresent, keepTTL bool
	ifEqual                             []byte // the value of IFEQ, or nil
	expiry                              frontend.Expiry
}

// parseSet parses the options in c.args[from:].
func parseSet(c *call, from int) (o setOptions, err error) {
	// timed is the unit of the expiry option (EX, PX, EXAT or PXAT) so far. The size of a unit is 0
	// if there is no such option. The same option may be repeated, and the last one counts.
	var timed unit
	for i := from; i < len(c.args); i++ {
		a := c.args[i]
		hasNext := i+1 < len(c.args)
		unit := unitOf(a)
		allowsUnit := !o.keepTTL && (timed.size == 0 || timed == unit)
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
		case unit.size > 0 && hasNext && allowsUnit:
			i++
			timed = unit
			o.expiry, err = unit.parseExpiry(c, c.args[i])
			if err != nil {
				return o, err
			}
		default:
			return o, errSyntax
		}
	}

	// NX, XX and IFEQ exclude each other.
	if o.ifAbsent && o.ifPresent {
		return o, errSyntax
	}
	if o.ifEqual != nil && (o.ifAbsent || o.ifPresent) {
		return o, errSyntax
	}
	return o, nil
}

// set implements SET key value [NX | XX | IFEQ value] [GET] [expiry option | KEEPTTL]. It reads the
// key only if an option needs the old value.
func set(c *call) error {
	o, err := parseSet(c, 3)
	if err != nil {
		return err
	}

	key := c.key(c.args[1])
	var old localtxn.Held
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

	isMet := true
	switch {
	case o.ifAbsent:
		isMet = old.Version == 0
	case o.ifPresent:
		isMet = old.Version > 0
	case o.ifEqual != nil:
		isMet = text != nil && bytes.Equal(text, o.ifEqual)
	}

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
	c.replyOneOrZero(isAbsent)
	return nil
}

// setFor returns SETEX or PSETEX. size is the unit of the TTL, in milliseconds.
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

// msetEx implements MSETEX numkeys key value ... [NX | XX] [expiry option | KEEPTTL].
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

	// With NX, every key must be absent, and with XX, every key must be present.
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
