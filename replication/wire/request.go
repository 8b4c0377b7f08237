package wire

import (
	"encoding/binary"
	"fmt"

	"kvd/lsm/kv"
	"kvd/replication/fields"
)

// Kind is the first byte of a request and says what is asked. The values are part of the wire
// format: they are never renumbered, a retired one is never given away again.
type Kind uint8

const (
	KindPing       Kind = 1  // nothing; answered by nothing
	KindGet        Kind = 2  // key; answered by the value
	KindPut        Kind = 3  // durability, key, value
	KindDelete     Kind = 4  // durability, key
	KindApply      Kind = 5  // durability, operations
	KindScan       Kind = 6  // flags, lower and upper bound, entries and bytes at most; a page
	KindStatus     Kind = 7  // nothing; answered by Status as JSON
	KindFlush      Kind = 8  // nothing
	KindCompact    Kind = 9  // lower and upper bound
	KindCheckpoint Kind = 10 // absolute path of a directory on the node's machine
	KindScrub      Kind = 11 // nothing; answered by kv.ScrubReport as JSON

	// Requests to a node of a cluster: see Op.
	KindRead    Kind = 12 // values and context of a key
	KindWrite   Kind = 13 // put or delete
	KindPage    Kind = 14 // a page of a partition
	KindExplain Kind = 15 // where a key is and why; answered by Explanation as JSON
	KindRing    Kind = 16 // the cluster as the node sees it; answered by Ring as JSON
	KindMembers Kind = 17 // members, or a change of them; answered as JSON
	KindChange  Kind = 18 // one key of a linearizable bucket; answered by an Outcome
	KindBatch   Kind = 19 // puts and deletes of keys with one tag, all or nothing

	KindBackup Kind = 20 // URL of an object store, and the moment; answered by JSON

	// Kinds is one more than the largest Kind.
	Kinds = 21
)

var kindNames = [Kinds]string{
	"invalid", "ping", "get", "put", "delete", "apply", "scan", "status", "flush", "compact",
	"checkpoint", "scrub", "read", "write", "page", "explain", "ring", "members",
	"change", "batch", "backup",
}

func (k Kind) String() string {
	if k < Kinds {
		return kindNames[k]
	}
	return fmt.Sprintf("kind(%d)", uint8(k))
}

// Writes reports whether a failed request of this kind may have changed data.
func (k Kind) Writes() bool { return k == KindPut || k == KindDelete || k == KindApply }

// Limits of one message. They are part of the protocol.
const (
	// MaxApplyBytes bounds the operations of one Apply as they are encoded: room for one pair of
	// the largest size.
	MaxApplyBytes = kv.MaxValueBytes + kv.MaxKeyBytes + 16
	// MaxPageBytes bounds a page of a scan: a page ends before the entry that would pass it. A
	// page of one entry may be larger. Buffers of netquic that have grown beyond 256 KiB are not
	// kept, and append grows them a quarter beyond what is needed, so 240 KiB are too much. With
	// 1 MiB, and new buffers for each page, eight callers got 130 MB/s instead of 200, one 77
	// instead of 150.
	MaxPageBytes = 192 << 10
	// MaxPageEntries bounds the entries of a page.
	MaxPageEntries = 16 << 10
	// MaxPathBytes bounds the path of a checkpoint and the URL of a backup.
	MaxPathBytes = 4096
	// MaxMessageBytes bounds every request and every answer: a value of the largest size with the
	// largest key, and what is wrapped around them. A transport must carry this much.
	MaxMessageBytes = kv.MaxValueBytes + 2*kv.MaxKeyBytes + 64
)

const (
	flagKeysOnly = 1 << 0 // of a scan: leave the values out

	opDelete = 0 // of an Apply: key
	opPut    = 1 // key, value
)

// MessageError says why a message is not one of this protocol. Nothing of it was executed.
type MessageError struct {
	Kind   Kind // 0 when not even that is known
	Reason string
}

func (e *MessageError) Error() string {
	return fmt.Sprintf("replication: malformed %s message: %s", e.Kind, e.Reason) // wire value
}

// Request is one request, taken apart. Which fields have a meaning depends on the kind. After
// DecodeRequest the slices are parts of the message, valid as long as that is.
//
// The encoding is canonical: a message that decodes is the one that encode makes of the result.
type Request struct {
	Kind       Kind
	Durability kv.Durability
	KeysOnly   bool
	Key        []byte // get, put, delete
	Value      []byte // put
	Ops        []byte // apply: the operations, each checked to be well formed
	Lower      []byte // scan, compact: empty = from the first key
	Upper      []byte // scan, compact: exclusive, empty = to the last key
	Entries    uint64 // scan: at most so many in the page, 0 = as many as the node likes
	Bytes      uint64 // scan: likewise, of keys and values
	Dir        []byte // checkpoint
	URL        []byte // backup: of the object store
	Moment     uint64 // backup: seconds since 1970
}

// AppendTo appends the message to dst.
func (r *Request) AppendTo(dst []byte) []byte {
	dst = append(dst, byte(r.Kind))
	switch r.Kind {
	case KindGet:
		dst = fields.AppendField(dst, r.Key)
	case KindPut:
		dst = append(dst, byte(r.Durability))
		dst = fields.AppendField(dst, r.Key)
		dst = fields.AppendField(dst, r.Value)
	case KindDelete:
		dst = append(dst, byte(r.Durability))
		dst = fields.AppendField(dst, r.Key)
	case KindApply:
		dst = append(dst, byte(r.Durability))
		dst = append(dst, r.Ops...)
	case KindScan:
		flags := byte(0)
		if r.KeysOnly {
			flags |= flagKeysOnly
		}
		dst = append(dst, flags)
		dst = fields.AppendField(dst, r.Lower)
		dst = fields.AppendField(dst, r.Upper)
		dst = binary.AppendUvarint(dst, r.Entries)
		dst = binary.AppendUvarint(dst, r.Bytes)
	case KindCompact:
		dst = fields.AppendField(dst, r.Lower)
		dst = fields.AppendField(dst, r.Upper)
	case KindCheckpoint:
		dst = fields.AppendField(dst, r.Dir)
	case KindBackup:
		dst = fields.AppendField(dst, r.URL)
		dst = binary.AppendUvarint(dst, r.Moment)
	}
	return dst
}

// DecodeRequest takes a message apart without copying. It accepts keys and values of any length
// that the message really has: whether they are in bounds is for the engine to say, whose error
// names the limit.
func DecodeRequest(msg []byte) (r Request, err error) {
	if len(msg) == 0 {
		return r, &MessageError{Reason: "empty"}
	}
	r.Kind = Kind(msg[0])
	d := Decode(msg[1:])
	switch r.Kind {
	case KindPing, KindStatus, KindFlush, KindScrub:
	case KindGet:
		r.Key = d.Field()
	case KindPut:
		r.Durability = d.Durability()
		r.Key = d.Field()
		r.Value = d.Field()
	case KindDelete:
		r.Durability = d.Durability()
		r.Key = d.Field()
	case KindApply:
		r.Durability = d.Durability()
		r.Ops = d.operations()
	case KindScan:
		flags := d.Byte()
		if flags&^flagKeysOnly != 0 {
			d.Fail("unknown flags")
		}
		r.KeysOnly = flags&flagKeysOnly != 0
		r.Lower, r.Upper = d.Field(), d.Field()
		r.Entries, r.Bytes = d.Uvarint(), d.Uvarint()
	case KindCompact:
		r.Lower, r.Upper = d.Field(), d.Field()
	case KindCheckpoint:
		if r.Dir = d.Field(); len(r.Dir) > MaxPathBytes {
			d.Fail("path too long")
		}
	case KindBackup:
		if r.URL = d.Field(); len(r.URL) > MaxPathBytes {
			d.Fail("URL too long")
		}
		r.Moment = d.Uvarint()
	default:
		d.Fail("unknown kind")
	}
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return Request{}, &MessageError{Kind: r.Kind, Reason: d.Reason}
	}
	return r, nil
}

// AppendOperations appends the writes of b in the form of an Apply.
func AppendOperations(dst []byte, b *kv.Batch) []byte {
	b.Each(func(kind kv.Kind, key, value []byte) bool {
		if kind == kv.KindDelete {
			dst = append(dst, opDelete)
			dst = fields.AppendField(dst, key)
			return true
		}
		dst = append(dst, opPut)
		dst = fields.AppendField(dst, key)
		dst = fields.AppendField(dst, value)
		return true
	})
	return dst
}

// Writes takes writes that happen together, such as a kv.Batch.
type Writes interface {
	Put(key, value []byte)
	Delete(key []byte)
}

// Fill adds what a request that writes asks for.
func (r *Request) Fill(b Writes) {
	switch r.Kind {
	case KindPut:
		b.Put(r.Key, r.Value)
	case KindDelete:
		b.Delete(r.Key)
	default:
		fillBatch(b, r.Ops)
	}
}

// fillBatch adds operations that DecodeRequest has checked.
func fillBatch(b Writes, ops []byte) {
	d := Decode(ops)
	for len(d.Rest) > 0 {
		if d.Byte() == opDelete {
			b.Delete(d.Field())
			continue
		}
		key := d.Field()
		b.Put(key, d.Field())
	}
}

// Decoder reads what only this protocol has.
type Decoder struct{ fields.Decoder }

func Decode(msg []byte) Decoder { return Decoder{fields.Decoder{Rest: msg}} }

func (d *Decoder) Durability() kv.Durability {
	b := d.Byte()
	if b > byte(kv.NoSync) {
		d.Fail("unknown durability")
		return kv.Sync
	}
	return kv.Durability(b)
}

// operations checks every operation up to the end of the message and returns them undivided.
func (d *Decoder) operations() []byte {
	all := d.Rest
	if len(all) > MaxApplyBytes {
		d.Fail("operations exceed the size limit")
	}
	for len(d.Rest) > 0 {
		switch d.Byte() {
		case opDelete:
			d.Field()
		case opPut:
			d.Field()
			d.Field()
		default:
			d.Fail("unknown operation")
		}
	}
	return all
}
