package wire

import (
	"encoding/binary"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
)

// A KindDigest request asks one replica for a digest of its own values of some keys, so that a
// client can verify a bulk load without reading it back:
//
//	request:  0x17 | epoch uvarint | ( key field )+
//	response: 0x00 | digest u64, or nothing if the node cannot compute it
//
// The epoch is that of the ring by which the client has routed the request. A node computes the
// [Digest] only if each key has exactly one value, and its read would count toward a quorum.

// AppendDigestRequest appends the part of a KindDigest request that follows its kind.
func AppendDigestRequest(dst []byte, epoch uint64, keys [][]byte) []byte {
	dst = binary.AppendUvarint(dst, epoch)
	for _, key := range keys {
		dst = fields.AppendField(dst, key)
	}
	return dst
}

// DecodeDigestRequest decodes a KindDigest request. The keys alias msg.
func DecodeDigestRequest(msg []byte) (epoch uint64, keys [][]byte, err error) {
	d := Decode(msg)
	if Kind(d.Byte()) != KindDigest {
		d.Fail(unknownKind)
	}
	epoch = d.Uvarint()
	keys = d.fieldList()
	for _, key := range keys {
		if len(key) == 0 || len(key) > MaxObjectKeyBytes {
			d.Fail("invalid key size")
		}
	}
	if d.Reason != "" {
		return 0, nil, &MessageError{Kind: KindDigest, Reason: d.Reason}
	}
	return epoch, keys, nil
}

// Digest is the digest of a sequence of values: the xxhash64 of their concatenation as fields.
type Digest struct{ hash xxhash.Digest }

// NewDigest returns the digest of no values.
func NewDigest() (d Digest) {
	d.hash.Reset()
	return d
}

// Add appends a value to the sequence.
func (d *Digest) Add(value []byte) {
	var length [binary.MaxVarintLen64]byte
	_, _ = d.hash.Write(binary.AppendUvarint(length[:0], uint64(len(value)))) // never fails
	_, _ = d.hash.Write(value)
}

// AppendTo appends the digest as the body of a response.
func (d *Digest) AppendTo(dst []byte) []byte {
	return binary.LittleEndian.AppendUint64(dst, d.hash.Sum64())
}
