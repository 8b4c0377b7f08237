package lsm

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/rangedel"
	"kvd/sstable"
	"kvd/wal"
)

// edit is one record of the manifest: a change of the list of tables. The first edit of a manifest
// is the whole state. Its encoding is a list of fields, each a tag followed by uvarints, byte
// strings being a length and the bytes:
//
//	1 database id
//	2 log segment, position of its first record: older segments are not needed
//	3 last sequence number in any table
//	4 next file number
//	5 table added: level num uid bytes | smallest key, trailer | largest key, trailer |
//	  min seq, max seq | entries tombstones rawBytes
//	6 table removed: level num
//	7 position where the log of a closed database ends
//	8 range tombstone: first key, key behind the last one or an empty one if it is open, number
//	9 range tombstones that have ended: bounds as in 8, the number up to which they have
//	10 the data of the table added before this is in an object: owner number
//	11 who owns the objects that this database writes, and the inode of LOCK when the owner was
//	   drawn
//	12 object that no table needs any more: number of the table, of the object, the age then
//	13 object deleted: its number
//	14 age of the database in seconds: see objects.go
//	15 table, and the age when it was read last; those of an edit replace all from before
//	16 Meta.Cleared of the table added before this, if its data is in an object
//
// Tags from 10 on stand only in manifests of the format kvd-4.
//
// The edit that only says that the next file number is 9 is 04 09. That the keys from "a" on and
// before "c" are deleted up to sequence number 300 is 08 01 61 01 63 ac 02. An unknown tag is
// refused.
type edit struct {
	databaseID uint64 // 0 = unchanged, as for all the numbers here
	logSegment uint64
	logStart   wal.Pos
	logEnd     wal.Pos
	lastSeq    sstable.Seq
	nextFile   uint64
	added      []leveledTable
	removed    []removedTable
	deleted    compaction.RangeTombstones
	ended      compaction.RangeTombstones

	owner   uint64 // of objects; with inode
	inode   uint64
	dropped []droppedObject
	gone    []uint64 // objects that were deleted
	age     int64
	reads   []tableRead
}

type leveledTable struct {
	level int
	meta  *sstable.Meta
}

type removedTable struct {
	level int
	num   uint64
}

const (
	editDatabaseID = 1
	editLog        = 2
	editLastSeq    = 3
	editNextFile   = 4
	editAdd        = 5
	editRemove     = 6
	editLogEnd     = 7
	editDeleted    = 8
	editEnded      = 9
	editObject     = 10
	editOwner      = 11
	editDropped    = 12
	editGone       = 13
	editAge        = 14
	editRead       = 15
	editCleared    = 16
)

var errEdit = errors.New("malformed manifest edit")

func (e *edit) encode(dst []byte) []byte {
	u := binary.AppendUvarint
	if e.databaseID != 0 {
		dst = u(u(dst, editDatabaseID), e.databaseID)
	}
	if e.logSegment != 0 {
		dst = u(u(u(dst, editLog), e.logSegment), uint64(e.logStart))
	}
	if e.lastSeq != 0 {
		dst = u(u(dst, editLastSeq), uint64(e.lastSeq))
	}
	if e.nextFile != 0 {
		dst = u(u(dst, editNextFile), e.nextFile)
	}
	for _, a := range e.added {
		m := a.meta
		dst = u(u(u(u(u(dst, editAdd), uint64(a.level)), m.Num), m.UID), m.Bytes)
		dst = appendKey(appendKey(dst, m.Smallest), m.Largest)
		dst = u(u(dst, uint64(m.MinSeq)), uint64(m.MaxSeq))
		dst = u(u(u(dst, m.Entries), m.Tombstones), m.RawBytes)
		if datadir.InTier(m) {
			dst = u(u(u(dst, editObject), m.Object.Owner), m.Object.Number)
			if m.Cleared > 0 { // of others the properties tell when they are opened
				dst = u(u(dst, editCleared), uint64(m.Cleared))
			}
		}
	}
	for _, r := range e.removed {
		dst = u(u(u(dst, editRemove), uint64(r.level)), r.num)
	}
	if e.logEnd != 0 {
		dst = u(u(dst, editLogEnd), uint64(e.logEnd))
	}
	for _, t := range e.deleted {
		dst = appendRange(u(dst, editDeleted), t)
	}
	for _, t := range e.ended {
		dst = appendRange(u(dst, editEnded), t)
	}
	if e.owner != 0 {
		dst = u(u(u(dst, editOwner), e.owner), e.inode)
	}
	for _, d := range e.dropped {
		dst = u(u(u(u(dst, editDropped), d.table), d.object), uint64(d.at))
	}
	for _, number := range e.gone {
		dst = u(u(dst, editGone), number)
	}
	if e.age != 0 {
		dst = u(u(dst, editAge), uint64(e.age))
	}
	for _, r := range e.reads {
		dst = u(u(u(dst, editRead), r.table), uint64(r.at))
	}
	return dst
}

func appendRange(dst []byte, t compaction.RangeTombstone) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(t.Lower)))
	dst = binary.AppendUvarint(append(dst, t.Lower...), uint64(len(t.Upper)))
	return binary.AppendUvarint(append(dst, t.Upper...), uint64(t.Seq))
}

func appendKey(dst []byte, k sstable.Key) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(k.User)))
	dst = append(dst, k.User...)
	return binary.AppendUvarint(dst, k.Trailer)
}

func decodeEdit(data []byte) (*edit, error) {
	e, r := new(edit), editReader{data: data}
	for len(r.data) > 0 && r.err == nil {
		switch tag := r.uint(); tag {
		case editDatabaseID:
			e.databaseID = r.uint()
		case editLog:
			e.logSegment, e.logStart = r.uint(), wal.Pos(r.uint())
			if e.logSegment == 0 {
				r.fail("WAL segment number is 0")
			}
		case editLastSeq:
			e.lastSeq = sstable.Seq(r.uint())
		case editNextFile:
			e.nextFile = r.uint()
		case editAdd:
			e.added = append(e.added, r.table())
		case editRemove:
			e.removed = append(e.removed, removedTable{level: r.level(), num: r.uint()})
		case editLogEnd:
			e.logEnd = wal.Pos(r.uint())
		case editDeleted:
			e.deleted = r.rangeAfter(e.deleted)
		case editEnded:
			e.ended = r.rangeAfter(e.ended)
		case editObject:
			id := sstable.ObjectID{Owner: r.uint(), Number: r.uint()}
			if len(e.added) == 0 || id.Owner == 0 {
				return nil, fmt.Errorf("%w: object reference without an SSTable or owner", errEdit)
			}
			e.added[len(e.added)-1].meta.Object = id
		case editCleared:
			cleared := sstable.Seq(r.uint())
			if len(e.added) == 0 || !e.added[len(e.added)-1].meta.Away() {
				return nil, fmt.Errorf("%w: cleared sequence number without a remote SSTable",
					errEdit)
			}
			e.added[len(e.added)-1].meta.Cleared = cleared
		case editOwner:
			e.owner, e.inode = r.uint(), r.uint()
			if e.owner == 0 {
				r.fail("object owner is 0")
			}
		case editDropped:
			d := droppedObject{table: r.uint(), object: r.uint(), at: int64(r.uint())}
			e.dropped = append(e.dropped, d)
		case editGone:
			e.gone = append(e.gone, r.uint())
		case editAge:
			e.age = int64(r.uint())
		case editRead:
			e.reads = append(e.reads, tableRead{table: r.uint(), at: int64(r.uint())})
		default:
			return nil, fmt.Errorf("%w: unknown tag %d", errEdit, tag)
		}
	}
	return e, r.err
}

type editReader struct {
	data []byte
	err  error
}

func (r *editReader) uint() uint64 {
	v, n := binary.Uvarint(r.data)
	if n <= 0 {
		r.fail("number is truncated or too large")
		return 0
	}
	r.data = r.data[n:]
	return v
}

func (r *editReader) fail(reason string) {
	if r.err == nil {
		r.err = fmt.Errorf("%w: %s", errEdit, reason)
	}
	r.data = nil
}

func (r *editReader) level() int {
	v := r.uint()
	if v >= compaction.NumLevels {
		r.fail("level out of range")
		return 0
	}
	return int(v)
}

func (r *editReader) key() sstable.Key {
	user := r.user()
	return sstable.Key{User: user, Trailer: r.uint()}
}

func (r *editReader) user() []byte {
	n := r.uint()
	if n > sstable.MaxKeyBytes || n > uint64(len(r.data)) {
		r.fail("key is longer than the record or the size limit")
		return nil
	}
	user := append([]byte(nil), r.data[:n]...)
	r.data = r.data[n:]
	return user
}

// rangeAfter reads a range tombstone, which comes after those in list.
func (r *editReader) rangeAfter(list compaction.RangeTombstones) compaction.RangeTombstones {
	t := compaction.RangeTombstone{Lower: r.user(), Upper: r.user(), Seq: sstable.Seq(r.uint())}
	n := len(list)
	switch {
	case r.err != nil:
	case !rangedel.Before(t.Lower, t.Upper), t.Seq == 0, t.Seq > sstable.SeqMax:
		r.fail("invalid range tombstone")
	case n > 0 && (list[n-1].Upper == nil || bytes.Compare(list[n-1].Upper, t.Lower) > 0):
		r.fail("range tombstones out of order")
	}
	return append(list, t)
}

func (r *editReader) table() leveledTable {
	t := leveledTable{level: r.level(), meta: new(sstable.Meta)}
	m := t.meta
	m.Num, m.UID, m.Bytes = r.uint(), r.uint(), r.uint()
	m.Smallest, m.Largest = r.key(), r.key()
	m.MinSeq, m.MaxSeq = sstable.Seq(r.uint()), sstable.Seq(r.uint())
	m.Entries, m.Tombstones, m.RawBytes = r.uint(), r.uint(), r.uint()
	if r.err == nil && sstable.Compare(m.Smallest, m.Largest) > 0 {
		r.fail("SSTable bounds out of order")
	}
	return t
}

// manifestState is what the edits of a manifest add up to.
type manifestState struct {
	edit    // its numbers; the last that was given for each
	tables  map[uint64]leveledTable
	ranges  rangedel.Layers
	objects objects
}

// apply takes in the next edit.
func (s *manifestState) apply(e *edit) error {
	if s.tables == nil {
		s.tables = make(map[uint64]leveledTable)
	}
	if e.databaseID != 0 {
		s.databaseID = e.databaseID
	}
	if e.logSegment != 0 {
		s.logSegment, s.logStart = e.logSegment, e.logStart
	}
	s.logEnd = e.logEnd // of the last edit: any other comes before the log went on
	s.lastSeq = max(s.lastSeq, e.lastSeq)
	s.nextFile = max(s.nextFile, e.nextFile)
	s.objects = s.objects.after(e)
	for _, r := range e.removed {
		if t, ok := s.tables[r.num]; !ok || t.level != r.level {
			return fmt.Errorf("%w: removes unknown SSTable %d", errEdit, r.num)
		}
		delete(s.tables, r.num)
	}
	for _, a := range e.added {
		if _, ok := s.tables[a.meta.Num]; ok {
			return fmt.Errorf("%w: adds SSTable %d twice", errEdit, a.meta.Num)
		}
		s.tables[a.meta.Num] = a
	}
	s.ranges = s.ranges.With(e.deleted, nil).Without(e.ended)
	return nil
}

// whole returns the edit that states everything.
func (s *manifestState) whole() *edit {
	e := s.edit
	s.objects.state(&e)
	for _, t := range s.tables {
		e.added = append(e.added, t)
	}
	e.deleted = s.ranges.Within(0, math.MaxUint64)
	return &e
}
