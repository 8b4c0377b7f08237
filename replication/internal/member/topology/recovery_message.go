package topology

import (
	"encoding/binary"

	"kvd/replication/fields"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// This file encodes the messages of a forced recovery, which replaces a lost majority of the voters
// by starting a new generation of topologies; see recovery_generation.go. The recovering node asks
// each member for its position: its generation, topology version, epoch, disk and fence. A fence is
// a member's durable promise to take no further part in generations below the given one.

// recoveryStep is the type of a RecoveryMessage. These are wire values.
type recoveryStep uint8

const (
	RecoveryQuery    recoveryStep = 1 // requests the position; a nonzero Fence is raised first
	recoveryLift     recoveryStep = 2 // lifts the fence
	RecoveryPosition recoveryStep = 3 // reports the sender's position
)

const (
	recoveryFresh    = 1 << 0 // the sender started empty and is catching up
	recoveryStored   = 1 << 1 // the sender has stored its topology
	recoveryReverted = 1 << 2 // the sender's disk was reverted, so it does not vote; see revert.go
)

// RecoveryMessage is exchanged between nodes of any generation. Its header therefore has the
// cluster ID, whereas that of other messages also identifies the generation; see generationMark.
//
//	step u8 | flags u8 | fence u64 | generation u64 | version uvarint | epoch uvarint |
//	disk u64 | value field: a register value, or empty
//
// Fixed-size numbers are little endian. For example, this RecoveryPosition (03) comes from disk 9,
// which has stored (02) version 5 and epoch 4 of generation 0, and has a fence for generation 7:
//
//	03 02 07 00 00 00 00 00 00 00  00 00 00 00 00 00 00 00  05 04  09 00 00 00 00 00 00 00  00
type RecoveryMessage struct {
	Step       recoveryStep
	flags      uint8
	Fence      uint64 // to raise, to lift, or the sender's own; 0: none
	Generation uint64 // of the sender's topology
	Version    uint64
	Epoch      uint64
	Disk       uint64
	value      []byte // the sender's topology, if the receiver may be behind
}

// AppendTo appends the encoding of m to dst.
func (m *RecoveryMessage) AppendTo(dst []byte) []byte {
	dst = append(dst, byte(m.Step), m.flags)
	dst = binary.LittleEndian.AppendUint64(dst, m.Fence)
	dst = binary.LittleEndian.AppendUint64(dst, m.Generation)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.Version), m.Epoch)
	dst = binary.LittleEndian.AppendUint64(dst, m.Disk)
	return fields.AppendField(dst, m.value)
}

func decodeRecovery(b []byte) (RecoveryMessage, error) {
	d := wire.Decode(b)
	m := RecoveryMessage{Step: recoveryStep(d.Byte()), flags: d.Byte(), Fence: d.Fixed64(),
		Generation: d.Fixed64(), Version: d.Uvarint(), Epoch: d.Uvarint(), Disk: d.Fixed64(),
		value: d.Field()}
	switch {
	case m.Step < RecoveryQuery || m.Step > RecoveryPosition:
		d.Fail("unknown step")
	case m.flags&^(recoveryFresh|recoveryStored|recoveryReverted) != 0:
		d.Fail("unknown flags")
	case len(d.Rest) > 0:
		d.Fail("trailing bytes")
	}

	if d.Reason != "" {
		return RecoveryMessage{}, &env.MessageError{Kind: env.MsgRecovery, Reason: d.Reason}
	}
	return m, nil
}
