package env

import (
	"encoding/binary"
	"iter"

	"kvd/replication/ring"
)

// Confirm is a partition leader's question whether its round is still the one that an acceptor has
// promised, or the response to that. A linearizable read needs this from a majority. One MsgConfirm
// carries the Confirms of many partitions. Its body is a list of these entries, with little-endian
// numbers:
//
//	partition u16 | epoch u64 | round u64 | id u64 | confirmed u8
//
// The ID of the message is the sender's monotonic time, from which it measures the round trip.
type Confirm struct {
	Part        ring.Partition
	Epoch       uint64 // of the partition
	Round, ID   uint64 // the leader's Paxos round, and the ID of its cas.Message
	IsConfirmed bool   // responses only
}

const confirmBytes = 2 + 3*8 + 1

// AppendTo appends c to the body of a MsgConfirm.
func (c *Confirm) AppendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint16(dst, uint16(c.Part))
	dst = binary.LittleEndian.AppendUint64(dst, c.Epoch)
	dst = binary.LittleEndian.AppendUint64(dst, c.Round)
	dst = binary.LittleEndian.AppendUint64(dst, c.ID)
	if c.IsConfirmed {
		return append(dst, 1)
	}
	return append(dst, 0)
}

// Confirms iterates over the body of a decoded MsgConfirm.
func Confirms(body []byte) iter.Seq[Confirm] {
	return func(yield func(Confirm) bool) {
		for b := body; len(b) >= confirmBytes; b = b[confirmBytes:] {
			c := Confirm{
				Part:        ring.Partition(binary.LittleEndian.Uint16(b)),
				Epoch:       binary.LittleEndian.Uint64(b[2:]),
				Round:       binary.LittleEndian.Uint64(b[10:]),
				ID:          binary.LittleEndian.Uint64(b[18:]),
				IsConfirmed: b[26] == 1,
			}
			if !yield(c) {
				return
			}
		}
	}
}

func (d *decoder) confirms() []byte {
	body := d.Field()
	if len(body)%confirmBytes != 0 {
		d.Fail("truncated entry")
	}
	for c := range Confirms(body) {
		if c.Part >= ring.Partitions {
			d.Fail("invalid partition")
		}
	}
	return body
}

// QueuedConfirm is a Confirm that waits for the end of its batch; see Output.Confirms.
type QueuedConfirm struct {
	Confirm
	To ring.NodeID
}
