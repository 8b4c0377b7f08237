package attempt

import (
	"bytes"
	"encoding/binary"
	"errors"

	"kvd/replication/fields"
)

// Search goes back through the versions of one key, from the current one to the ticket of an
// attempt. Each step needs the [Note] of one version; see [Store.Follow]. Notes never change, so
// any acceptor can advance the search at any time.
type Search struct {
	ID       uint64 // of the attempt
	Ticket   Ticket
	At       State  // the next state to examine; the attempt has made none of the later ones
	From     uint64 // the version at which it was sent to other nodes, which identifies the chain
	IsFound  bool
	Response []byte // of the attempt, if it is found; empty if it was too large
}

// IsOver reports whether further notes cannot change the result.
func (s *Search) IsOver() bool { return s.IsFound || s.At.Version <= s.Ticket.At }

// IsNotApplied reports whether the search proves that the attempt was not applied. It does not if
// the chain ends at a key without a record, and a tombstone from after the ticket may have been
// purged. The attempt may then have been applied, and its value deleted and purged.
//
// genCoversVersions means that each purge since the attempt has raised the generation to the
// versions of its tombstones. Version 1.2 does not, so beside it any purge since the ticket counts.
func (s *Search) IsNotApplied(genCoversVersions bool) bool {
	areOlder := genCoversVersions && s.At.Gen <= s.Ticket.At
	mayBePurged := s.At.Version == 0 && s.At.Gen > s.Ticket.Gen && !areOlder
	return s.IsOver() && !s.IsFound && !mayBePurged
}

// IsBehind reports whether another copy of the search has got further.
func (s *Search) IsBehind(o *Search) bool {
	return !s.IsOver() && (o.IsFound || o.At.Version < s.At.Version)
}

// AppendTo appends the encoding of s. All numbers but the ID are uvarints:
//
//	id u64 | ticket at | ticket gen | version | gen | from | found u8 | response field
func (s *Search) AppendTo(dst []byte) []byte {
	dst = s.Ticket.appendTo(binary.LittleEndian.AppendUint64(dst, s.ID))
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, s.At.Version), s.At.Gen)
	dst = binary.AppendUvarint(dst, s.From)
	isFound := byte(0)
	if s.IsFound {
		isFound = 1
	}
	return fields.AppendField(append(dst, isFound), s.Response)
}

// DecodeSearch decodes the output of Search.AppendTo. The result does not alias b.
func DecodeSearch(b []byte) (Search, error) {
	d := fields.Decoder{Rest: b}
	s := Search{ID: d.Fixed64(), Ticket: Ticket{d.Uvarint(), d.Uvarint()},
		At: State{d.Uvarint(), d.Uvarint()}, From: d.Uvarint()}
	isFound := d.Byte()
	s.IsFound = isFound == 1
	s.Response = bytes.Clone(d.Field())
	if d.Reason != "" || len(d.Rest) > 0 || isFound > 1 {
		return Search{}, errors.New("malformed search for an attempt")
	}
	return s, nil
}
