package manifest

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/rangedel"
	"kvd/sstable"
	"kvd/wal"
)

// Edit is one record of the manifest. The first edit of a manifest is a snapshot of the whole
// state. An edit is encoded as a list of fields, each a tag followed by uvarints. A byte string is
// encoded as its length followed by its bytes.
//
//	 1 database ID
//	 2 oldest WAL segment that is needed, position of its first record
//	 3 highest sequence number in any SSTable
//	 4 next file number
//	 5 added SSTable: level, number, UID, size, smallest key and trailer, largest key and
//	   trailer, lowest and highest sequence number, entries, tombstones, raw bytes
//	 6 removed SSTable: level, number
//	 7 end position of the WAL after a clean close
//	 8 range tombstone: lower bound, exclusive upper bound or empty, sequence number
//	 9 expired range tombstones: bounds as in 8, highest expired sequence number
//	10 object of the preceding added SSTable: owner, number
//	11 owner of new objects, inode of LOCK when the owner was chosen
//	12 dropped object: SSTable number, object number, age when it was dropped
//	13 deleted object: object number
//	14 age of the database in seconds; see Objects.Age
//	15 SSTable number, age at its last use; replaces all such fields of earlier edits
//	16 Meta.Cleared of the preceding added SSTable, if it is remote
//	17 the preceding added SSTable was ingested; no value
//	18 the preceding added SSTable uses zstd; no value
//	19 Meta.Expiry of the preceding added SSTable: first, last, tenth, quarter
//	20 Meta.ReferencedBytes of the preceding added SSTable
//
// Tags 10 to 16 serve tiering. An object holds the data of a remote SSTable in the object store. It
// is dropped when the database no longer needs it, and is deleted later; see [Objects]. A range
// tombstone expires (tag 9) when it no longer covers any data, which is unrelated to the expiry
// times of tag 19. Meta is [sstable.Meta].
//
// Tags 10 to 16 need the format kvd-4, and tags 17, 18 and 19 need kvd-5, kvd-6 and kvd-7. Tag 20
// and level 7, which holds the value files, need kvd-8. An unknown tag is an error.
//
// For example, an edit that only sets the next file number to 9 is 04 09. A tombstone for the keys
// in ["a", "c") at sequence number 300 is 08 01 61 01 63 ac 02.
type Edit struct {
	DatabaseID uint64      // 0 means unchanged, as in all numeric fields
	LogSegment uint64      // oldest WAL segment that is needed
	LogStart   wal.Pos     // position of the first record of that segment
	LogEnd     wal.Pos     // end of the WAL after a clean close
	LastSeq    sstable.Seq // highest sequence number in any SSTable
	NextFile   uint64
	Added      []LevelTable
	Removed    []RemovedTable
	Deleted    compaction.RangeTombstones // new range tombstones
	Ended      compaction.RangeTombstones // expired range tombstones; see tag 9

	Owner          uint64 // new owner of objects; see Objects
	Inode          uint64
	DroppedObjects []DroppedObject
	DeletedObjects []uint64 // numbers of dropped objects that have been deleted
	Age            int64
	Reads          []TableRead
}

const (
	tagDatabaseID    = 1
	tagLog           = 2
	tagLastSeq       = 3
	tagNextFile      = 4
	tagAdd           = 5
	tagRemove        = 6
	tagLogEnd        = 7
	tagDeleted       = 8
	tagEnded         = 9
	tagObject        = 10
	tagOwner         = 11
	tagDropped       = 12
	tagDeletedObject = 13
	tagAge           = 14
	tagRead          = 15
	tagCleared       = 16
	tagIngested      = 17
	tagZstd          = 18
	tagExpiry        = 19
	tagReferenced    = 20
)

// ErrMalformed means that an edit cannot be decoded or contradicts the edits before it.
var ErrMalformed = errors.New("malformed manifest edit")

// encode appends the fields of e that are set to dst, in the format described at Edit.
func (e *Edit) encode(dst []byte) []byte {
	if e.DatabaseID != 0 {
		dst = appendUvarints(dst, tagDatabaseID, e.DatabaseID)
	}
	if e.LogSegment != 0 {
		dst = appendUvarints(dst, tagLog, e.LogSegment, uint64(e.LogStart))
	}
	if e.LastSeq != 0 {
		dst = appendUvarints(dst, tagLastSeq, uint64(e.LastSeq))
	}
	if e.NextFile != 0 {
		dst = appendUvarints(dst, tagNextFile, e.NextFile)
	}

	for _, a := range e.Added {
		dst = appendTable(dst, a)
	}
	for _, r := range e.Removed {
		dst = appendUvarints(dst, tagRemove, uint64(r.Level), r.Num)
	}
	if e.LogEnd != 0 {
		dst = appendUvarints(dst, tagLogEnd, uint64(e.LogEnd))
	}
	for _, t := range e.Deleted {
		dst = appendRange(appendUvarints(dst, tagDeleted), t)
	}
	for _, t := range e.Ended {
		dst = appendRange(appendUvarints(dst, tagEnded), t)
	}

	if e.Owner != 0 {
		dst = appendUvarints(dst, tagOwner, e.Owner, e.Inode)
	}
	for _, d := range e.DroppedObjects {
		dst = appendUvarints(dst, tagDropped, d.Table, d.Object, uint64(d.At))
	}
	for _, number := range e.DeletedObjects {
		dst = appendUvarints(dst, tagDeletedObject, number)
	}
	if e.Age != 0 {
		dst = appendUvarints(dst, tagAge, uint64(e.Age))
	}
	for _, r := range e.Reads {
		dst = appendUvarints(dst, tagRead, r.Table, uint64(r.At))
	}
	return dst
}

// appendTable appends the field that adds an SSTable, and then the fields with its optional
// attributes.
func appendTable(dst []byte, t LevelTable) []byte {
	m := t.Meta
	dst = appendUvarints(dst, tagAdd, uint64(t.Level), m.Num, m.UID, m.Bytes)
	dst = appendKey(dst, m.Smallest)
	dst = appendKey(dst, m.Largest)
	dst = appendUvarints(dst, uint64(m.MinSeq), uint64(m.MaxSeq))
	dst = appendUvarints(dst, m.Entries, m.Tombstones, m.RawBytes)

	if m.Ingested {
		dst = appendUvarints(dst, tagIngested)
	}
	if m.Zstd {
		dst = appendUvarints(dst, tagZstd)
	}
	if x := m.Expiry; x != (sstable.Expiry{}) {
		dst = appendUvarints(dst, tagExpiry, uint64(x.First), uint64(x.Last))
		dst = appendUvarints(dst, uint64(x.Tenth), uint64(x.Quarter))
	}
	if m.ReferencedBytes > 0 {
		dst = appendUvarints(dst, tagReferenced, m.ReferencedBytes)
	}
	if datadir.InTier(m) {
		dst = appendUvarints(dst, tagObject, m.Object.Owner, m.Object.Number)
		if m.Cleared > 0 { // a local SSTable has this in its properties
			dst = appendUvarints(dst, tagCleared, uint64(m.Cleared))
		}
	}
	return dst
}

func appendUvarints(dst []byte, values ...uint64) []byte {
	for _, v := range values {
		dst = binary.AppendUvarint(dst, v)
	}
	return dst
}

// hasIngested reports whether e has a field that requires the format kvd-5.
func (e *Edit) hasIngested() bool {
	isIngested := func(a LevelTable) bool { return a.Meta.Ingested }
	return e != nil && slices.ContainsFunc(e.Added, isIngested)
}

// hasZstd reports whether e has a field that requires the format kvd-6.
func (e *Edit) hasZstd() bool {
	return e != nil && slices.ContainsFunc(e.Added, func(a LevelTable) bool { return a.Meta.Zstd })
}

// HasExpiry reports whether e adds an SSTable with expiring entries, which requires kvd-7.
func (e *Edit) HasExpiry() bool {
	return slices.ContainsFunc(e.Added, func(a LevelTable) bool { return a.Meta.Expiry.First != 0 })
}

// hasValues reports whether e adds a value file or references to one, which requires kvd-8.
func (e *Edit) hasValues() bool {
	return e != nil && slices.ContainsFunc(e.Added, func(a LevelTable) bool {
		return a.Meta.IsValueFile || a.Meta.ReferencedBytes > 0
	})
}

// lastAdded returns the SSTable that the current field describes. If there is none, r fails.
func (r *editReader) lastAdded(e *Edit) *sstable.Meta {
	if len(e.Added) == 0 {
		r.fail("attribute without an SSTable")
		return new(sstable.Meta)
	}
	return e.Added[len(e.Added)-1].Meta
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

// DecodeEdit decodes one record of a manifest. The result does not alias data.
func DecodeEdit(data []byte) (*Edit, error) {
	e := new(Edit)
	r := editReader{data: data}
	for len(r.data) > 0 && r.err == nil {
		switch tag := r.uint(); tag {
		case tagDatabaseID:
			e.DatabaseID = r.uint()
		case tagLog:
			e.LogSegment = r.uint()
			e.LogStart = wal.Pos(r.uint())
			if e.LogSegment == 0 {
				r.fail("WAL segment number is 0")
			}
		case tagLastSeq:
			e.LastSeq = sstable.Seq(r.uint())
		case tagNextFile:
			e.NextFile = r.uint()
		case tagAdd:
			e.Added = append(e.Added, r.table())
		case tagRemove:
			e.Removed = append(e.Removed, RemovedTable{Level: r.level(), Num: r.uint()})
		case tagLogEnd:
			e.LogEnd = wal.Pos(r.uint())
		case tagDeleted:
			e.Deleted = r.rangeAfter(e.Deleted)
		case tagEnded:
			e.Ended = r.rangeAfter(e.Ended)
		case tagObject:
			id := sstable.ObjectID{Owner: r.uint(), Number: r.uint()}
			if len(e.Added) == 0 || id.Owner == 0 {
				return nil, fmt.Errorf("%w: object reference without an SSTable or owner",
					ErrMalformed)
			}
			e.Added[len(e.Added)-1].Meta.Object = id
		case tagCleared:
			cleared := sstable.Seq(r.uint())
			if len(e.Added) == 0 || !e.Added[len(e.Added)-1].Meta.IsRemote() {
				return nil, fmt.Errorf("%w: cleared sequence number without a remote SSTable",
					ErrMalformed)
			}
			e.Added[len(e.Added)-1].Meta.Cleared = cleared
		case tagIngested:
			r.lastAdded(e).Ingested = true
		case tagZstd:
			r.lastAdded(e).Zstd = true
		case tagExpiry:
			r.lastAdded(e).Expiry = sstable.Expiry{First: int64(r.uint()), Last: int64(r.uint()),
				Tenth: int64(r.uint()), Quarter: int64(r.uint())}
		case tagReferenced:
			r.lastAdded(e).ReferencedBytes = r.uint()
		case tagOwner:
			e.Owner = r.uint()
			e.Inode = r.uint()
			if e.Owner == 0 {
				r.fail("object owner is 0")
			}
		case tagDropped:
			d := DroppedObject{Table: r.uint(), Object: r.uint(), At: int64(r.uint())}
			e.DroppedObjects = append(e.DroppedObjects, d)
		case tagDeletedObject:
			e.DeletedObjects = append(e.DeletedObjects, r.uint())
		case tagAge:
			e.Age = int64(r.uint())
		case tagRead:
			e.Reads = append(e.Reads, TableRead{Table: r.uint(), At: int64(r.uint())})
		default:
			return nil, fmt.Errorf("%w: unknown tag %d", ErrMalformed, tag)
		}
	}

	return e, r.err
}

// editReader consumes the values of an encoded edit. After its first error, it returns zero values,
// so a caller needs to check err only once.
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
		r.err = fmt.Errorf("%w: %s", ErrMalformed, reason)
	}
	r.data = nil
}

func (r *editReader) level() int {
	v := r.uint()
	if v > compaction.ValueLevel {
		r.fail("level out of range")
		return 0
	}
	return int(v)
}

func (r *editReader) key() sstable.Key {
	user := r.userKey()
	return sstable.Key{User: user, Trailer: r.uint()}
}

func (r *editReader) userKey() []byte {
	n := r.uint()
	if n > sstable.MaxKeyBytes || n > uint64(len(r.data)) {
		r.fail("key is longer than the record or the size limit")
		return nil
	}
	user := append([]byte(nil), r.data[:n]...)
	r.data = r.data[n:]
	return user
}

// rangeAfter reads a range tombstone, checks that it sorts after those in list, and appends it.
func (r *editReader) rangeAfter(list compaction.RangeTombstones) compaction.RangeTombstones {
	t := compaction.RangeTombstone{Lower: r.userKey(), Upper: r.userKey(),
		Seq: sstable.Seq(r.uint())}
	n := len(list)
	switch {
	case r.err != nil:
		// The tombstone is incomplete, and r has failed already.
	case !rangedel.Before(t.Lower, t.Upper), t.Seq == 0, t.Seq > sstable.SeqMax:
		r.fail("invalid range tombstone")
	case n > 0 && (list[n-1].Upper == nil || bytes.Compare(list[n-1].Upper, t.Lower) > 0):
		r.fail("range tombstones out of order")
	}
	return append(list, t)
}

func (r *editReader) table() LevelTable {
	t := LevelTable{Level: r.level(), Meta: new(sstable.Meta)}
	m := t.Meta
	m.IsValueFile = t.Level == compaction.ValueLevel
	m.Num = r.uint()
	m.UID = r.uint()
	m.Bytes = r.uint()
	m.Smallest, m.Largest = r.key(), r.key()
	m.MinSeq, m.MaxSeq = sstable.Seq(r.uint()), sstable.Seq(r.uint())
	m.Entries = r.uint()
	m.Tombstones = r.uint()
	m.RawBytes = r.uint()
	if r.err == nil && sstable.Compare(m.Smallest, m.Largest) > 0 {
		r.fail("SSTable bounds out of order")
	}
	return t
}

// LevelTable is an SSTable and its level in the LSM tree, or compaction.ValueLevel.
type LevelTable struct {
	Level int
	Meta  *sstable.Meta
}

// RemovedTable identifies an SSTable that an edit removes from the tree.
type RemovedTable struct {
	Level int
	Num   uint64
}

// Canonical encodes the snapshot e so that equal states give equal bytes. It modifies e: it sorts
// the SSTables and clears LogEnd and NextFile, which grows without an edit.
func Canonical(e *Edit) []byte {
	e.NextFile = 0
	e.LogEnd = 0
	slices.SortFunc(e.Added, func(a, b LevelTable) int {
		return cmp.Compare(a.Meta.Num, b.Meta.Num)
	})
	return e.encode(nil)
}
