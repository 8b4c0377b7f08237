package wire

import (
	"encoding/binary"
	"fmt"

	"kvd/lsm/kv"
	"kvd/replication/fields"
)

// Kind is the type of a request and its first byte. The values are part of the wire format and are
// never renumbered or reused.
type Kind uint8

const (
	KindPing       Kind = 1  // no arguments; empty response
	KindGet        Kind = 2  // key; returns the value
	KindPut        Kind = 3  // durability, key, value
	KindDelete     Kind = 4  // durability, key
	KindApply      Kind = 5  // durability, operations
	KindScan       Kind = 6  // flags, bounds, entry and byte limits; returns a page
	KindStatus     Kind = 7  // no arguments; returns Status as JSON
	KindFlush      Kind = 8  // no arguments
	KindCompact    Kind = 9  // lower and upper bound
	KindCheckpoint Kind = 10 // absolute path of a directory on the node's machine
	KindScrub      Kind = 11 // no arguments; returns kv.ScrubReport as JSON

	// Requests to a node of a cluster: see Op.
	KindRead    Kind = 12 // values and context of a key
	KindWrite   Kind = 13 // put or delete
	KindPage    Kind = 14 // a page of a partition
	KindExplain Kind = 15 // key; returns Explanation as JSON
	KindRing    Kind = 16 // returns the node's Ring as JSON
	KindMembers Kind = 17 // lists or changes the members; returns JSON
	KindChange  Kind = 18 // one key of a linearizable bucket; returns an Outcome
	KindBatch   Kind = 19 // atomic puts and deletes of keys with one hash tag

	KindBackup Kind = 20 // object store URL and backup time; returns JSON

	// Multi-key requests: see DecodeMulti and DecodeDigestRequest.
	KindMultiRead  Kind = 21 // independent reads; returns a response for each
	KindMultiWrite Kind = 22 // independent writes; likewise
	KindDigest     Kind = 23 // keys; returns a Digest of the node's own values

	KindUsers Kind = 24 // a UsersRequest as JSON; returns a UsersResponse as JSON

	KindTransact Kind = 25 // a Txn; returns a TxnResult
	// KindInvoke carries an opaque payload to the leader of a key's partition. Only nodes send it.
	KindInvoke Kind = 26

	// Requests of a watcher of the change feed. A member's journal is its log of changed keys.
	// Op.Key is the watched prefix, and Op.Value holds the other arguments.
	KindJournal Kind = 27 // returns a page of each member's journal
	KindAwait   Kind = 28 // waits until a journal may have a new entry

	KindSnapshot Kind = 29 // a SnapshotRequest, for a standalone node

	// Kinds is one more than the largest Kind.
	Kinds = 30
)

var kindNames = [Kinds]string{
	"invalid", "ping", "get", "put", "delete", "apply", "scan", "status", "flush", "compact",
	"checkpoint", "scrub", "read", "write", "page", "explain", "ring", "members",
	"change", "batch", "backup", "multiread", "multiwrite", "digest", "users", "transact", "invoke",
	"journal", "await", "snapshot",
}

func (k Kind) String() string {
	if k < Kinds {
		return kindNames[k]
	}
	return fmt.Sprintf("kind(%d)", uint8(k))
}

// Writes reports whether a failed basic request (see [Request]) of this kind may have changed data.
// It is false for all other kinds, including those that write, such as KindWrite.
func (k Kind) Writes() bool { return k == KindPut || k == KindDelete || k == KindApply }

// Limits of one message. They are part of the protocol.
const (
	// MaxApplyBytes limits the encoded operations of one Apply. It fits one pair of maximum size.
	MaxApplyBytes = kv.MaxValueBytes + kv.MaxKeyBytes + 16
	// MaxPageBytes limits a page of a scan, except that a page with a single entry may be larger.
	// Package netquic does not reuse buffers larger than 256 KiB, and append overallocates by a
	// quarter, so larger pages would need a new buffer each and make scans slower.
	MaxPageBytes = 192 << 10
	// MaxPageEntries bounds the entries of a page.
	MaxPageEntries = 16 << 10
	// MaxPathBytes bounds the path of a checkpoint and the URL of a backup.
	MaxPathBytes = 4096
	// MaxMessageBytes limits every request and response. It fits the largest key and value with
	// their framing. A transport must support messages of this size.
	MaxMessageBytes = kv.MaxValueBytes + 2*kv.MaxKeyBytes + 64
)

const (
	flagKeysOnly = 1 << 0 // scan: omit the values
	flagTakeOver = 1 << 0 // backup: see Request.TakeOver

	opDelete = 0 // operation of an Apply: key
	opPut    = 1 // key, value
)

// MessageError reports a message that is invalid or unsupported. Nothing was executed.
//
// Its text is part of the protocol: see [Cause].
type MessageError struct {
	Kind   Kind // 0 if unknown
	Reason string
}

func (e *MessageError) Error() string {
	return fmt.Sprintf("%s %s message: %s", malformedPrefix, e.Kind, e.Reason)
}

// Request is a decoded basic request: one to a single node, as opposed to an [Op]. Kind determines
// which fields are used. After DecodeRequest, the slices alias the message.
//
// The encoding is canonical: encoding a decoded request reproduces the message.
type Request struct {
	Kind       Kind
	Durability kv.Durability
	KeysOnly   bool
	Key        []byte // get, put, delete
	Value      []byte // put
	Ops        []byte // apply: the operations, each checked to be well formed
	Lower      []byte // scan, compact: empty = from the first key
	Upper      []byte // scan, compact: exclusive, empty = to the last key
	Entries    uint64 // scan: entry limit of the page; 0 = the node chooses
	Bytes      uint64 // scan: limit on key and value bytes; 0 = the node chooses
	Dir        []byte // checkpoint
	URL        []byte // backup: of the object store
	Moment     uint64 // backup: seconds since 1970
	TakeOver   bool   // backup: use the location even if it is not this node's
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
		if r.TakeOver {
			dst = append(dst, flagTakeOver)
		}
	}

	return dst
}

// DecodeRequest decodes a request without copying. It does not check the sizes of keys and values;
// the engine does, and its error names the limit.
func DecodeRequest(msg []byte) (r Request, err error) {
	if len(msg) == 0 {
		return r, &MessageError{Reason: "empty"}
	}

	r.Kind = Kind(msg[0])
	d := Decode(msg[1:])
	switch r.Kind {
	case KindPing, KindStatus, KindFlush, KindScrub:
		// No arguments.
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
			d.Fail(unknownFlags)
		}
		r.KeysOnly = flags&flagKeysOnly != 0
		r.Lower, r.Upper = d.Field(), d.Field()
		r.Entries = d.Uvarint()
		r.Bytes = d.Uvarint()
	case KindCompact:
		r.Lower, r.Upper = d.Field(), d.Field()
	case KindCheckpoint:
		r.Dir = d.Field()
		if len(r.Dir) > MaxPathBytes {
			d.Fail(fmt.Sprintf("path too long: the limit is %d bytes", MaxPathBytes))
		}
	case KindBackup:
		r.URL = d.Field()
		if len(r.URL) > MaxPathBytes {
			d.Fail(fmt.Sprintf("URL too long: the limit is %d bytes", MaxPathBytes))
		}
		r.Moment = d.Uvarint()
		r.TakeOver = len(d.Rest) > 0
		if r.TakeOver && d.Byte() != flagTakeOver {
			d.Fail(unknownFlags)
		}
	default:
		d.Fail(unknownKind)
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

// Writes collects writes that are applied atomically. kv.Batch implements it.
type Writes interface {
	Put(key, value []byte)
	Delete(key []byte)
}

// Fill adds the writes of the request to b.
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

// CountWrites returns the number of operations in an Apply, and 0 for any other request.
func (r *Request) CountWrites() int { return Decode(r.Ops).countWrites(len(r.Ops)) }

// fillBatch adds ops to b. DecodeRequest must have validated them.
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

// Decoder extends fields.Decoder with the types of this protocol.
type Decoder struct{ fields.Decoder }

// Decode returns a Decoder that reads msg.
func Decode(msg []byte) Decoder { return Decoder{fields.Decoder{Rest: msg}} }

// Durability reads a durability class and checks its range.
func (d *Decoder) Durability() kv.Durability {
	b := d.Byte()
	if b > byte(kv.NoSync) {
		d.Fail("unknown durability")
		return kv.Sync
	}
	return kv.Durability(b)
}

// operations validates the operations up to the end of the message, and returns them still encoded.
func (d *Decoder) operations() []byte {
	all := d.Rest
	if len(all) > MaxApplyBytes {
		d.Fail(fmt.Sprintf("operations exceed the size limit of %d bytes", MaxApplyBytes))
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
