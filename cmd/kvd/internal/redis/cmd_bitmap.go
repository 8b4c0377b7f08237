package redis

import (
	"encoding/binary"
	"math/bits"

	"kvd/lsm/kv"
	"kvd/replication/localtxn"
)

// Bitmap commands. Bit 0 is the most significant bit of the first byte.
var bitCommands = []command{
	{name: "setbit", arity: 4, keys: one, flags: writes, rule: canUpdate, on: setBit},
	{name: "getbit", arity: 3, keys: one, rule: canRead, on: getBit},
	{name: "bitcount", arity: -2, keys: one, rule: canRead, on: countBits},
}

const errBitOffset replyError = "ERR bit offset is not an integer or out of range"

// bitAt parses a bit offset into a byte index and a mask.
func bitAt(arg []byte) (at int, bit byte, err error) {
	n, err := parseInt(arg)
	if err != nil || n < 0 || n >= 8*kv.MaxValueBytes {
		return 0, 0, errBitOffset
	}
	return int(n / 8), 0x80 >> (n % 8), nil
}

func setBit(c *call) error {
	at, bit, err := bitAt(c.args[2])
	if err != nil {
		return err
	}

	isSet := string(c.args[3]) == "1"
	if !isSet && string(c.args[3]) != "0" {
		return replyError("ERR bit is not an integer or out of range")
	}

	key := c.key(c.args[1])
	h, s, err := c.readForEdit(key)
	if err != nil {
		return err
	}

	next, err := c.padded(key, s, at+1)
	if err != nil {
		return err
	}

	c.replyOneOrZero(next[at]&bit != 0)
	next[at] &^= bit
	if isSet {
		next[at] |= bit
	}
	c.putEdited(key, localtxn.Held{Expires: h.Expires}, next) // without the memcached flags
	return nil
}

func getBit(c *call) error {
	at, bit, err := bitAt(c.args[2])
	if err != nil {
		return err
	}
	s, err := textOf(c.Get(c.key(c.args[1])))
	if err == nil {
		c.replyOneOrZero(at < len(s) && s[at]&bit != 0)
	}
	return err
}

// countBits is BITCOUNT key [first last [BYTE | BIT]].
func countBits(c *call) error {
	unit := int64(8) // bits per position of the range
	switch {
	case len(c.args) == 2:
		c.args = append(c.args[:2:2], []byte("0"), []byte("-1"))
	case len(c.args) == 5 && is(c.args[4], "bit"):
		unit = 1
	case len(c.args) != 4 && !(len(c.args) == 5 && is(c.args[4], "byte")):
		return errSyntax
	}

	s, from, to, err := textAndRange(c)
	if err != nil {
		return err
	}

	from, to = within(from, to, int64(len(s))*8/unit)
	from, to = from*unit, to*unit // the half-open range in bits
	s = s[from/8 : (to+7)/8]
	// Counting a word takes about as long as decoding a byte of a collection.
	if err := c.addWork(int64(len(s) / 8)); err != nil {
		return err
	}

	n := onesIn(s)
	if len(s) > 0 { // omit the bits before and after the range
		n -= bits.OnesCount8(s[0] &^ (0xff >> (from % 8)))
		n -= bits.OnesCount8(s[len(s)-1] &^ (0xff << (-to & 7)))
	}
	c.Int(int64(n))
	return nil
}

func onesIn(s []byte) (n int) {
	for ; len(s) >= 8; s = s[8:] {
		n += bits.OnesCount64(binary.LittleEndian.Uint64(s))
	}
	for _, b := range s {
		n += bits.OnesCount8(b)
	}
	return n
}
