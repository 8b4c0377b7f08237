package wire

import "encoding/binary"

// Detail ends the response to a read with TellDetail:
//
//	revision uvarint | now uvarint
type Detail struct {
	// Revision identifies the state of a key in a linearizable bucket; elsewhere it is 0. It is the
	// version if the key has a value. For an absent key it is an opaque number that is different
	// once the key has been created and deleted again, which version 0 does not show. It may also
	// change without a write, for example when a tombstone is purged.
	Revision uint64
	// Now is the time by which the cluster judged expiry, in milliseconds since 1970.
	Now int64
}

// AppendTo appends t to the response to op, if op.TellDetail is set.
func (t Detail) AppendTo(dst []byte, op *Op) []byte {
	if !op.TellDetail {
		return dst
	}
	return binary.AppendUvarint(binary.AppendUvarint(dst, t.Revision), uint64(max(t.Now, 0)))
}

// atRestByte follows the Detail in a response that has Response.IsAtRest.
const atRestByte = 1

// AppendAtRest sets Response.IsAtRest in the response to a synced read.
func AppendAtRest(response []byte) []byte { return append(response, atRestByte) }

func (d *Decoder) detail() Detail {
	revision := d.Uvarint()
	now := d.Uvarint()
	if now > MaxExpires {
		d.Fail("time out of range")
	}
	return Detail{Revision: revision, Now: int64(now)}
}
