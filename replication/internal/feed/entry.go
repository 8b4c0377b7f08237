package feed

import (
	"encoding/binary"

	"kvd/replication/fields"
	"kvd/replication/version"
)

// Entry is an entry of a journal, or a key that a scan has listed. If it has a key, it is a change
// of that key. Otherwise it is a marker, which says that the node has copied partitions from
// another node, whose journal has their changes. Its encoding, on disk and in a page, is one of:
//
//	millis uvarint | key as a field | ( actor u64 | sequence number u64 )* as a field
//	millis uvarint | 00 | node u32 | disk u64 | partitions as a field
//
// A field is a byte string with a length prefix. Numbers of a fixed size are little endian.
type Entry struct {
	Position uint64 // in the journal; it is not part of the encoding
	Millis   int64  // wall clock of the node; it only decides about retention and page ends
	Key      []byte
	dots     []byte // encoded dots of the siblings that a change has added

	// Only a marker has these.
	source Source
	parts  []byte // an encoded Set
}

// Source is the disk from which a node has streamed.
type Source struct {
	Node uint32
	Disk uint64
}

const dotBytes = 16

// NewChange returns the entry for a write of a key. old is the vector clock of the key before the
// write, and siblings are its values afterwards. The entry records the dots, which are the IDs of
// writes, of those siblings that are new. They tell a watcher whether a read reflects this change;
// see isCoveredBy. The entry aliases key.
func NewChange(millis int64, key []byte, old version.Clock, siblings []version.Sibling) Entry {
	e := Entry{Millis: millis, Key: key}
	for i := range siblings {
		if dot := siblings[i].Dot; !old.Covers(dot) {
			e.dots = binary.LittleEndian.AppendUint64(e.dots, uint64(dot.Actor))
			e.dots = binary.LittleEndian.AppendUint64(e.dots, dot.Seq)
		}
	}
	return e
}

// NewMarker returns the entry for data of some partitions that a node takes from a source.
func NewMarker(millis int64, source Source, parts Set) Entry {
	return Entry{Millis: millis, source: source, parts: parts.encode()}
}

// IsMarker reports whether the entry is a marker.
func (e *Entry) IsMarker() bool { return len(e.Key) == 0 }

// partitions returns the partitions of a marker.
func (e *Entry) partitions() Set {
	s, _ := decodeSet(e.parts) // DecodeEntry has checked it
	return s
}

// isCoveredBy reports whether a read with the clock c reflects the change.
func (e *Entry) isCoveredBy(c version.Clock) bool {
	for b := e.dots; len(b) > 0; b = b[dotBytes:] {
		actor := version.Actor(binary.LittleEndian.Uint64(b))
		if !c.Covers(version.Dot{Actor: actor, Seq: binary.LittleEndian.Uint64(b[8:])}) {
			return false
		}
	}
	return true
}

// MaxBytes returns an upper bound on the size of the entry in a page. The constant covers its
// numbers and the lengths of its fields.
func (e *Entry) MaxBytes() int { return 48 + len(e.Key) + len(e.dots) + len(e.parts) }

// AppendTo appends the encoding of e to dst.
func (e *Entry) AppendTo(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(max(e.Millis, 0)))
	dst = fields.AppendField(dst, e.Key)
	if !e.IsMarker() {
		return fields.AppendField(dst, e.dots)
	}
	dst = binary.LittleEndian.AppendUint32(dst, e.source.Node)
	dst = binary.LittleEndian.AppendUint64(dst, e.source.Disk)
	return fields.AppendField(dst, e.parts)
}

// DecodeEntry decodes an entry, which aliases b.
func DecodeEntry(b []byte) (Entry, error) {
	d := decode(b)
	e := d.entry()
	return e, d.end("journal entry")
}

func (d *decoder) entry() (e Entry) {
	e.Millis = int64(d.Uvarint())
	e.Key = d.Field()
	if !e.IsMarker() {
		e.dots = d.Field()
		if len(e.dots)%dotBytes != 0 {
			d.Fail("truncated dot")
		}
		return e
	}
	e.source = Source{Node: d.Fixed32(), Disk: d.Fixed64()}
	e.parts = d.Field()
	if _, ok := decodeSet(e.parts); !ok {
		d.Fail("invalid set of partitions")
	}
	return e
}
