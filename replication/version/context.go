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

// unreadFormat is the context of a write that has left siblings; see [Context]. It needs
// ring.HasNewFeatures. After the stamp, it has:
//
//	n uvarint | n × (index of the actor in the clock, seq)
const unreadFormat = 4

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
	return Context{Clock: c}.AppendTo(dst, newest, cluster, key)
}

// AppendTo appends the encoding of the context.
func (c Context) AppendTo(dst []byte, newest Stamp, cluster uint64, key []byte) []byte {
	b := appendClock(append(dst, contextFormat), c.Clock.Writes()) // without the markers
	b = binary.AppendUvarint(b, uint64(newest))
	if len(c.Unread) > 0 {
		b[len(dst)] = unreadFormat
		b = binary.AppendUvarint(b, uint64(len(c.Unread)))
	}
	for _, d := range c.Unread {
		b = binary.AppendUvarint(b, uint64(c.Clock.indexOf(d.Actor)))
		b = binary.AppendUvarint(b, d.Seq)
	}
	return binary.LittleEndian.AppendUint64(b, contextSum(b[len(dst):], cluster, key))
}

// HasUnread reports whether an encoded context comes from a write that has left siblings.
func HasUnread(context []byte) bool {
	return len(context) > 0 && (context[0] == unreadFormat || hasUnreadMark(context))
}

func contextSum(b []byte, cluster uint64, key []byte) uint64 {
	var d xxhash.Digest
	d.ResetWithSeed(cluster)
	d.Write(b)
	d.Write(key)
	return d.Sum64()
}

// DecodeContext decodes the context of a read, which is a clock; see [ParseContext].
func DecodeContext(b []byte, cluster uint64, key []byte) (Clock, Stamp, error) {
	c, newest, err := ParseContext(b, cluster, key)
	return c.Clock, newest, err
}

// errEmptyContext refuses an empty context, which a client must not mistake for none.
var errEmptyContext = &ContextError{"empty; pass the context of a read, which a missing key has " +
	"too, or no context to replace all values"}

// ParseContext decodes a context that was issued for the same cluster and key. A valid context from
// a standalone node decodes as an empty one.
func ParseContext(b []byte, cluster uint64, key []byte) (c Context, newest Stamp, err error) {
	if len(b) == 0 || b[0] == seenFormat {
		_, err := DecodeSeen(b, key)
		return c, 0, err
	}
	if len(b) < 11 { // the format, an empty clock and the stamp take 1 byte each, the checksum 8
		return c, 0, &ContextError{fmt.Sprintf("too short (%d bytes)", len(b))}
	}

	body := b[:len(b)-8]
	if binary.LittleEndian.Uint64(b[len(body):]) != contextSum(body, cluster, key) {
		return c, 0, &ContextError{"checksum mismatch; the context is truncated, was modified, " +
			"or belongs to another key or cluster"}
	}

	d := fields.Decoder{Rest: body}
	format := d.Byte()
	if format != contextFormat && format != unreadFormat {
		d.Fail("unknown format")
	}

	c.Clock = (*Arena)(nil).decodeClock(&d)
	newest = Stamp(d.Uvarint())
	if format == unreadFormat {
		c.Unread = decodeUnread(&d, c.Clock.Writes())
	}
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return Context{}, 0, &ContextError{d.Reason}
	}
	return c, newest, nil
}

func decodeUnread(d *fields.Decoder, c Clock) (unread []Dot) {
	n := d.Uvarint()
	if n == 0 || n > MaxMergedSiblings {
		d.Fail("invalid number of siblings")
	}
	for i := 0; d.Reason == "" && i < int(n); i++ {
		at, seq := d.Uvarint(), d.Uvarint()
		if at >= uint64(len(c)) || seq == 0 || seq > c[at].Seq {
			d.Fail("sibling that the clock does not cover")
			break
		}
		unread = append(unread, Dot{c[at].Actor, seq})
		if i > 0 && compareDots(unread[i-1], unread[i]) >= 0 {
			d.Fail("siblings out of order")
		}
	}
	return unread
}
