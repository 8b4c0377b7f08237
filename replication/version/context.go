package version

import (
	"encoding/binary"
	"fmt"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
)

// A causal context is an opaque token that a client receives from a read and passes to a write. It
// contains the clock of the object that was read, without its markers (see marker.go):
//
//	format u8 = 1 | clock | stamp uvarint | checksum u64 little endian
//
// stamp is the highest timestamp that was read, and the write must get a higher one. Otherwise,
// under LastWriterWins, a write could win against a write that has seen it, and replicas that merge
// in different orders would diverge.
//
// checksum is the xxhash64 of the preceding bytes and the key, seeded with the cluster ID. Dots are
// numbered per partition, so the context of another key would cover writes that the client has
// never seen. The checksum rejects such a context, a context from another cluster, and accidental
// corruption. It does not prevent forgery, but a forged context harms only keys that the client may
// write anyway.
const contextFormat = 1

// ContextError reports an invalid causal context. The CLI, including released versions, selects a
// hint by the prefix of the message.
type ContextError struct{ Reason string }

func (e *ContextError) Error() string { return "replication: context: " + e.Reason } // wire value

// EncodeContext returns the causal context for a read of key. c is the clock of the object and may
// be empty. newest is the highest timestamp that was read.
func EncodeContext(c Clock, newest Stamp, cluster uint64, key []byte) []byte {
	dst := make([]byte, 0, 20+len(c)*(minClockEntryBytes+2)+8)
	return AppendContext(dst, c, newest, cluster, key)
}

// AppendContext is like [EncodeContext], but appends the context to dst.
func AppendContext(dst []byte, c Clock, newest Stamp, cluster uint64, key []byte) []byte {
	b := appendClock(append(dst, contextFormat), c.Writes()) // without the markers
	b = binary.AppendUvarint(b, uint64(newest))
	return binary.LittleEndian.AppendUint64(b, contextSum(b[len(dst):], cluster, key))
}

func contextSum(b []byte, cluster uint64, key []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(cluster)
	d.Write(b)
	d.Write(key)
	return d.Sum64()
}

// DecodeContext decodes a context that [EncodeContext] returned for the same cluster and key. A
// valid context from a standalone node decodes as an empty clock.
func DecodeContext(b []byte, cluster uint64, key []byte) (c Clock, newest Stamp, err error) {
	if len(b) > 0 && b[0] == seenFormat {
		_, err := DecodeSeen(b, key)
		return nil, 0, err
	}
	if len(b) < 11 { // the format, an empty clock and the stamp take 1 byte each, the checksum 8
		return nil, 0, &ContextError{fmt.Sprintf("too short (%d bytes)", len(b))}
	}

	body := b[:len(b)-8]
	if binary.LittleEndian.Uint64(b[len(body):]) != contextSum(body, cluster, key) {
		return nil, 0, &ContextError{"checksum mismatch; the context is truncated, was modified, " +
			"or belongs to another key or cluster"}
	}

	d := fields.Decoder{Rest: body}
	if d.Byte() != contextFormat {
		d.Fail("unknown format")
	}

	c = (*Arena)(nil).decodeClock(&d)
	newest = Stamp(d.Uvarint())
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return nil, 0, &ContextError{d.Reason}
	}
	return c, newest, nil
}
