package rdb

import (
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"math/bits"
	"strconv"
)

// Redis stores a small collection as one string in a compact encoding: an integer set, a listpack
// or a ziplist. This file decodes those strings. The numbers in the code are those of Redis's
// formats, and widths are in bytes unless stated otherwise.

// A compactDecoder appends the entries of a compact encoding to entries. It calls admit before each
// entry, and fails with errNotAdmitted if that reports false.
type compactDecoder func(entries [][]byte, b []byte, admit func() bool) ([][]byte, error)

var errNotAdmitted = errors.New("the value is too large")

// decodeIntegerSet decodes a sorted array of integers that have the same width.
func decodeIntegerSet(entries [][]byte, b []byte, admit func() bool) ([][]byte, error) {
	c := compactReader{data: b, admit: admit}
	width := c.unsigned(4)
	if width != 2 && width != 4 && width != 8 {
		c.fail("the integers have the width %d", width)
	}
	for n := c.unsigned(4); n > 0 && c.isAdmitted(); n-- {
		entries = append(entries, c.integer(width))
	}
	c.expect("total size", uint64(len(b)), c.offset)
	return entries, c.err
}

// decodeListpack decodes a listpack, the compact encoding since Redis 7.
func decodeListpack(entries [][]byte, b []byte, admit func() bool) ([][]byte, error) {
	c := compactReader{data: b, admit: admit}
	before := len(entries)
	c.expect("total size", c.unsigned(4), len(b))
	count := c.unsigned(2)
	for c.hasEntry() {
		start := c.offset
		entries = append(entries, c.listpackEntry())
		c.listpackTrailer(c.offset - start)
	}
	return entries, c.finish(count, len(entries)-before)
}

// decodeZiplist decodes a ziplist, the compact encoding before Redis 7.
func decodeZiplist(entries [][]byte, b []byte, admit func() bool) ([][]byte, error) {
	const longSize = 0xfe // followed by the size in four bytes
	c := compactReader{data: b, admit: admit}
	before := len(entries)
	c.expect("total size", c.unsigned(4), len(b))
	tail := c.unsigned(4)
	count := c.unsigned(2)

	last := c.offset
	for c.hasEntry() {
		start := c.offset
		previous := c.unsigned(1)
		if previous == longSize {
			previous = c.unsigned(4)
		}
		c.expect("size of an entry", previous, start-last)
		entries = append(entries, c.ziplistEntry())
		last = start
	}
	c.expect("offset of the last entry", tail, last)
	return entries, c.finish(count, len(entries)-before)
}

// compactReader reads any of the three encodings. They record their sizes redundantly, and every
// size is checked, so that a misread entry is an error instead of a wrong value. The first error is
// kept in err, and makes all later reads return zeros.
type compactReader struct {
	data   []byte
	offset int
	admit  func() bool
	err    error
}

func (c *compactReader) hasEntry() bool {
	const end = 0xff
	return c.offset < len(c.data) && c.data[c.offset] != end && c.isAdmitted()
}

// isAdmitted reports whether another entry may be read.
func (c *compactReader) isAdmitted() bool {
	if c.err == nil && !c.admit() {
		c.err = errNotAdmitted
	}
	return c.err == nil
}

// finish checks the end marker and the number of entries that the header records.
func (c *compactReader) finish(recorded uint64, count int) error {
	c.take(1)
	c.expect("total size", uint64(len(c.data)), c.offset)
	if recorded != math.MaxUint16 { // which stands for any number
		c.expect("number of entries", recorded, count)
	}
	return c.err
}

// listpackEntry reads an entry, whose first byte selects a string or an integer and the width of
// its length or value. It returns an integer as decimal text.
func (c *compactReader) listpackEntry() []byte {
	switch first := c.unsigned(1); {
	case first < 0x80: // 0xxxxxxx: an unsigned integer of 7 bits
		return decimal(first, 8)
	case first < 0xc0: // 10xxxxxx: a string with a length of 6 bits
		return c.take(first & 0x3f)
	case first < 0xe0: // 110xxxxx: an integer of 13 bits
		return decimal(first<<8|c.unsigned(1), 13)
	case first < 0xf0: // 1110xxxx: a string with a length of 12 bits
		return c.take((first&0x0f)<<8 | c.unsigned(1))
	case first == 0xf0: // a string with a length of 32 bits
		return c.take(c.unsigned(4))
	case first <= 0xf3: // an integer of 2, 3 or 4 bytes
		return c.integer(first - 0xf1 + 2)
	case first == 0xf4:
		return c.integer(8)
	}
	c.fail("an entry has an unknown encoding")
	return nil
}

// listpackTrailer checks the size that follows an entry, in groups of seven bits. The number of
// groups does not follow from the size: for 16,383 and 2,097,151 bytes, some servers write a
// leading zero and others do not.
func (c *compactReader) listpackTrailer(size int) {
	const maxGroups = 5
	recorded := c.unsigned(1)
	for n := 1; n < maxGroups && recorded < uint64(size); n++ {
		group := c.unsigned(1)
		if group < 0x80 {
			c.fail("the size of an entry is truncated")
		}
		recorded = recorded<<7 | group&0x7f
	}
	c.expect("size of an entry", recorded, size)
}

// ziplistIntegerBytes has the width of each integer encoding of a ziplist.
var ziplistIntegerBytes = map[uint64]uint64{0xfe: 1, 0xc0: 2, 0xf0: 3, 0xd0: 4, 0xe0: 8}

// ziplistEntry is like listpackEntry for the encodings of a ziplist.
func (c *compactReader) ziplistEntry() []byte {
	switch first := c.unsigned(1); {
	case first < 0x40: // a string with a length of 6 bits
		return c.take(first)
	case first < 0x80: // a string with a length of 14 bits
		return c.take((first&0x3f)<<8 | c.unsigned(1))
	case first < 0xc0: // a string with a length of 32 bits
		bigEndian := bits.ReverseBytes32(uint32(c.unsigned(4)))
		return c.take(uint64(bigEndian))
	case first >= 0xf1 && first <= 0xfd: // the integers 0 to 12
		return decimal(first-0xf1, 8)
	case ziplistIntegerBytes[first] != 0:
		return c.integer(ziplistIntegerBytes[first])
	}
	c.fail("an entry has an unknown encoding")
	return nil
}

func (c *compactReader) integer(width uint64) []byte { return decimal(c.unsigned(width), 8*width) }

func (c *compactReader) unsigned(width uint64) uint64 { return littleEndian(c.take(width)) }

func (c *compactReader) take(n uint64) []byte {
	if n > uint64(len(c.data)-c.offset) {
		c.fail("the entries exceed the total size")
	}
	if c.err != nil {
		return nil
	}
	start := c.offset
	c.offset += int(n)
	return c.data[start:c.offset:c.offset]
}

// expect fails unless the number that the data records equals the actual one.
func (c *compactReader) expect(what string, recorded uint64, actual int) {
	if recorded != uint64(actual) {
		c.fail("the %s is %d, but is recorded as %d", what, actual, recorded)
	}
}

func (c *compactReader) fail(format string, args ...any) {
	if c.err == nil {
		c.err = fmt.Errorf(format, args...)
	}
}

// littleEndian returns the number in b, which has at most eight bytes.
func littleEndian(b []byte) uint64 {
	var padded [8]byte
	copy(padded[:], b)
	return binary.LittleEndian.Uint64(padded[:])
}

// decimal formats the signed integer in the lowest width bits of n.
func decimal(n, width uint64) []byte {
	unused := 64 - width
	return strconv.AppendInt(nil, int64(n<<unused)>>unused, 10)
}
