package gossip

import (
	"encoding/binary"
	"errors"
	"slices"

	"kvd/replication/fields"
)

// Gossip appends the encoded membership table to dst. Each member takes at most 19 bytes, so that
// 50 members fit in a datagram.
//
//	flags u8 (1: reply with your table) |
//	n × (number u32 | incarnation u32 | heartbeat uvarint | suspect u8)
func (m *Membership) Gossip(dst []byte, wantReply bool) []byte {
	flag := byte(0)
	if wantReply {
		flag = 1
	}

	dst = append(dst, flag)
	for i := range m.table {
		x := &m.table[i]
		r := Row{x.number, x.incarnation, x.heartbeat, x.verdict != Alive}
		if i == m.self && m.undecided { // see SetUndecided and SetEmpty
			if m.empty {
				continue
			}
			r = Row{Number: r.Number}
		}
		dst = r.appendTo(dst)
	}
	return dst
}

// minRowBytes is the minimum size of an encoded Row.
const minRowBytes = 10

// Row is one member's entry in a gossip message, as the sender sees it.
type Row struct {
	Number, Incarnation uint32
	Heartbeat           uint64
	Suspect             bool
}

func (r Row) appendTo(dst []byte) []byte {
	suspect := byte(0)
	if r.Suspect {
		suspect = 1
	}
	dst = binary.LittleEndian.AppendUint32(dst, r.Number)
	dst = binary.LittleEndian.AppendUint32(dst, r.Incarnation)
	dst = binary.AppendUvarint(dst, r.Heartbeat)
	return append(dst, suspect)
}

// Decode parses a message that [Membership.Gossip] encoded. It accepts only canonical encodings.
func Decode(b []byte) (rows []Row, wantReply bool, err error) {
	d := fields.Decoder{Rest: b}
	flag := d.Byte()
	if flag > 1 {
		d.Fail("unknown flags")
	}

	rows = make([]Row, 0, len(d.Rest)/minRowBytes)
	for len(d.Rest) > 0 {
		r := Row{Number: d.Fixed32(), Incarnation: d.Fixed32(), Heartbeat: d.Uvarint()}
		suspect := d.Byte()
		if suspect > 1 {
			d.Fail("unknown liveness state")
		}
		r.Suspect = suspect == 1
		rows = append(rows, r)
	}

	if d.Reason != "" {
		return nil, false, errors.New(d.Reason)
	}
	return rows, flag == 1, nil
}

// HasNoEarlierData is for a node that has started with an empty disk, and must find out whether a
// peer may have writes from its earlier incarnations. rows is the table that the peer has sent. The
// parameters from and other are the numbers of the peer and of the node.
//
// It reports whether the table shows that the peer cannot have such a write. That is so if the
// peer's store is empty, or if the peer started empty too, and knows neither its own incarnation
// nor any incarnation of the node. The second case occurs in a new cluster, where the first nodes
// to become ready write to nodes that are still determining their incarnations.
func HasNoEarlierData(rows []Row, from, other uint32) bool {
	row := func(number uint32) (r Row, found bool) {
		i := slices.IndexFunc(rows, func(r Row) bool { return r.Number == number })
		if i < 0 {
			return r, false
		}
		return rows[i], true
	}
	senderRow, hasOwnRow := row(from) // an empty node omits it; see Membership.SetEmpty
	otherRow, _ := row(other)
	return !hasOwnRow || (senderRow.Incarnation == 0 && otherRow.Incarnation == 0)
}
