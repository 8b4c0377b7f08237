package attempt

import (
	"bytes"
	"encoding/binary"

	"kvd/replication/fields"
	"kvd/replication/wire"
)

// An invocation, such as a Redis script, commits its changes with a transaction. That transaction
// carries the invocation's response, so that the leader can put it in the note for a later inquiry.
// But the response can contain the versions of the transaction's writes, which only the leader
// assigns. It is then sent as a template, in which the leader fills in the versions.
//
// Attempt.Invocations is a list of entries, each an ID and a response, which are called writes here
// as in a note (see AppendWrite). A template is an entry with templateID. It precedes the
// invocation's own entry, whose response is empty:
//
//	template: places field | response
//	place:    offset in the response uvarint | index of the write uvarint
//
// The response has a uvarint at each offset. All versions of a round have the same length in that
// encoding, so the leader can replace it in place. A leader whose release does not know templates
// notes both entries as they are. The invocation's response is then empty, which leaves its outcome
// unknown.
const templateID = 0 // no attempt has it

// AppendInvocation appends the entry of an invocation to Attempt.Invocations. The function response
// builds the invocation's response, given the version of each write of the transaction. It must
// encode versions as uvarints. The transaction must run in the round of the ticket.
func AppendInvocation(dst []byte, id uint64, t Ticket,
	response func(versionOf func(write int) uint64) []byte) []byte {
	round := t.At &^ sequenceMask // the first position of the ticket's round
	hasVersions := false
	plain := response(func(int) uint64 { hasVersions = true; return round })
	if !hasVersions || len(plain) > MaxResponseBytes {
		return AppendWrite(dst, id, plain)
	}

	// To find the versions, build the response again with other ones, and see where it differs.
	// Each of them encodes the index of its write. Its lowest bit is set, so that its first byte
	// differs.
	marked := response(func(write int) uint64 { return round | uint64(write)<<1 | 1 })
	if len(marked) != len(plain) {
		return AppendWrite(dst, id, nil) // no template is possible, so the response is omitted
	}

	var places []byte
	for at := 0; at < len(plain); at++ {
		if plain[at] != marked[at] {
			version, size := binary.Uvarint(marked[at:])
			places = binary.AppendUvarint(places, uint64(at))
			places = binary.AppendUvarint(places, version&sequenceMask>>1)
			at += max(size, 1) - 1
		}
	}
	template := append(fields.AppendField(nil, places), plain...)
	return AppendWrite(AppendWrite(dst, templateID, template), id, nil)
}

// CountInvocations returns the number of writes that CompleteInvocations appends.
func CountInvocations(invocations []byte) (n int) {
	for d := (fields.Decoder{Rest: invocations}); len(d.Rest) > 0 && d.Reason == ""; d.Field() {
		if d.Fixed64() != templateID {
			n++
		}
	}
	return n
}

// CompleteInvocations appends the writes of Attempt.Invocations to a note. It fills their templates
// from the results of the transaction's writes.
func CompleteInvocations(dst, invocations []byte, results []wire.KeyState) []byte {
	var template []byte
	for d := (fields.Decoder{Rest: invocations}); len(d.Rest) > 0 && d.Reason == ""; {
		switch id, response := d.Fixed64(), d.Field(); {
		case id == templateID:
			template = response
		case template != nil:
			dst = AppendWrite(dst, id, fillTemplate(template, results))
			template = nil
		default:
			dst = AppendWrite(dst, id, response)
		}
	}
	return dst
}

// fillTemplate returns nil if the template does not fit the results.
func fillTemplate(template []byte, results []wire.KeyState) []byte {
	d := fields.Decoder{Rest: template}
	places := fields.Decoder{Rest: d.Field()}
	response := bytes.Clone(d.Rest)
	for len(places.Rest) > 0 {
		at := places.Uvarint()
		write := places.Uvarint()
		if places.Reason != "" || at >= uint64(len(response)) || write >= uint64(len(results)) {
			return nil
		}
		version := binary.AppendUvarint(nil, results[write].Version)
		if _, size := binary.Uvarint(response[at:]); size != len(version) {
			return nil // the write is a delete, and has no version
		}
		copy(response[at:], version)
	}
	return response
}
