package feed

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Cursor is everything that a watcher needs to resume: its position in the journal of each member,
// and the state of its scans. A watcher with the zero Cursor first receives all existing keys. The
// package comment defines current, reset, marker and pending source.
type Cursor struct {
	History        // identifies the data that the cursor refers to; see message.go
	IsCurrent bool // the round that has produced the cursor was current

	epoch    uint64 // the highest topology epoch that the watcher has seen
	journals []journal

	// A Set is a set of partitions. The package comment describes scans.
	unread      Set     // partitions whose history the watcher may have missed
	unconfirmed Set     // partitions that were scanned without all owners, or during a move
	scanning    Set     // partitions of the scan in progress
	scanFrom    ScanKey // where that scan continues
	// scanStuck is the time at which the scan became stuck or, between scans, at which the next one
	// was first postponed.
	scanStuck stuckSince
	// rescanned spaces out the scans of unconfirmed partitions. It is the time at which such a scan
	// last began, or ended and left partitions unconfirmed.
	rescanned stuckSince
}

// journal is the state of a watcher for one member.
type journal struct {
	Position     // Disk is 0 until the member has responded or a marker has named its disk
	streamed Set // partitions for which it is a pending source
	missed   Set // unconfirmed partitions of which it may have keys that the scan has not seen
	stuck    stuckSince
}

// stuckSince is the time, in Unix milliseconds, at which a part of the cursor became unable to
// advance, or 0. A wrong clock only makes the watcher give up earlier or later.
type stuckSince int64

// IsNew reports whether c is the zero Cursor.
func (c *Cursor) IsNew() bool { return c.History == History{} }

// MayWait reports whether the next round has nothing to do until a journal grows.
func (c *Cursor) MayWait() bool {
	isSource := func(j journal) bool { return !j.streamed.IsEmpty() }
	return c.IsCurrent && c.scanning.IsEmpty() && !slices.ContainsFunc(c.journals, isSource)
}

// NextReset returns the partitions for which the next round will announce a reset. Unless the set
// is empty, the program must receive this cursor before that round. If it crashes after the reset,
// it then resumes from a cursor that announces the reset again.
func (c *Cursor) NextReset() Set {
	if len(c.scanFrom) > 0 {
		return Set{}
	}
	return c.unread.intersect(c.scanning)
}

// Request returns the request of the next round. known is a layout that the watcher has, or nil.
func (c *Cursor) Request(known *Layout) Request {
	r := Request{Scanning: c.scanning, ScanFrom: c.scanFrom}
	if known != nil {
		r.Layout = known.ID
	}
	for i := range c.journals {
		r.Positions = append(r.Positions, c.journals[i].Position)
	}
	return r
}

// find returns the state for a member, or nil.
func (c *Cursor) find(node uint32) *journal {
	for i := range c.journals {
		if c.journals[i].Node == node {
			return &c.journals[i]
		}
	}
	return nil
}

const (
	cursorFormat  = 1
	checksumBytes = 8
)

// ErrBadCursor is the cause of all errors about a cursor.
var ErrBadCursor = fmt.Errorf("%w: invalid cursor", wire.ErrBadRequest)

func badCursor(reason string) error {
	return fmt.Errorf("%w: %s; omit it to start again with all keys", ErrBadCursor, reason)
}

// Encode returns the cursor of a watcher of prefix in the form that programs save.
func (c *Cursor) Encode(prefix []byte) []byte {
	b := c.History.appendTo([]byte{cursorFormat})
	b = appendBool(b, c.IsCurrent)
	b = binary.AppendUvarint(b, c.epoch)
	b = binary.AppendUvarint(b, uint64(len(c.journals)))
	for _, j := range c.journals {
		b = appendPosition(b, j.Position)
		b = appendSet(b, j.streamed)
		b = appendSet(b, j.missed)
		b = binary.AppendUvarint(b, uint64(j.stuck))
	}

	for _, s := range []Set{c.unread, c.unconfirmed, c.scanning} {
		b = appendSet(b, s)
	}

	b = fields.AppendField(b, c.scanFrom)
	b = binary.AppendUvarint(b, uint64(c.scanStuck))
	b = binary.AppendUvarint(b, uint64(c.rescanned))
	return withChecksum(prefix, b)
}

func withChecksum(prefix, body []byte) []byte {
	return binary.LittleEndian.AppendUint64(body, checksum(prefix, body))
}

// NotCurrent returns the encoded cursor with IsCurrent cleared. It returns an invalid or zero
// cursor unchanged.
func NotCurrent(prefix, cursor []byte) []byte {
	c, err := DecodeCursor(prefix, cursor)
	if err != nil || c.IsNew() {
		return cursor
	}
	c.IsCurrent = false
	return c.Encode(prefix)
}

// checksum includes the watched prefix, so that a watcher of another prefix rejects the cursor.
func checksum(prefix, body []byte) uint64 {
	return xxhash.Sum64(append(fields.AppendField(nil, prefix), body...))
}

// DecodeCursor decodes the result of Encode. An empty b is the zero Cursor.
func DecodeCursor(prefix, b []byte) (c Cursor, err error) {
	if len(b) == 0 {
		return c, nil
	}

	body := b[:max(len(b)-checksumBytes, 0)]
	if len(body) == 0 || binary.LittleEndian.Uint64(b[len(body):]) != checksum(prefix, body) {
		return c, badCursor("it is corrupt, or belongs to another prefix")
	}

	d := decode(body)
	if d.Byte() != cursorFormat {
		d.Fail("it was written by a later version")
	}

	c.History = d.history()
	c.IsCurrent = d.bool()
	c.epoch = d.Uvarint()
	for range d.count(ring.MaxMembers) {
		c.journals = append(c.journals, journal{Position: d.position(), streamed: d.set(),
			missed: d.set(), stuck: stuckSince(d.Uvarint())})
	}

	c.unread = d.set()
	c.unconfirmed = d.set()
	c.scanning = d.set()
	c.scanFrom = bytes.Clone(d.scanKey())
	c.scanStuck = stuckSince(d.Uvarint())
	c.rescanned = stuckSince(d.Uvarint())
	if d.end("cursor") != nil {
		return Cursor{}, badCursor(d.Reason)
	}
	return c, nil
}
