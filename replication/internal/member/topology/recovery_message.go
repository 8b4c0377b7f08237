package topology

import (
	"encoding/binary"

	"kvd/replication/fields"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// recoveryStep is the type of a RecoveryMessage. These are wire values.
type recoveryStep uint8

const (
	RecoveryQuery    recoveryStep = 1 // requests the position, and raises the fence if one is set
	recoveryLift     recoveryStep = 2 // lifts the fence
	RecoveryPosition recoveryStep = 3 // reports the sender's position
)

const (
	recoveryFresh  = 1 << 0 // the sender started empty and is catching up
	recoveryStored = 1 << 1 // the sender has stored its topology
)

// RecoveryMessage is exchanged between nodes of any generation (recovery_generation.go). Its header
// therefore has the plain cluster ID.
//
//	step u8 | flags u8 | fence u64 | generation u64 | version uvarint | epoch uvarint |
//	disk u64 | value field: a register value, or empty
//
// Fixed-size numbers are little endian. For example, disk 9, at version 5 and epoch 4 of generation
// 0, with a fence for generation 7:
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
	value      []byte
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
	case m.flags&^(recoveryFresh|recoveryStored) != 0:
		d.Fail("unknown flags")
	case len(d.Rest) > 0:
		d.Fail("trailing bytes")
	}

	if d.Reason != "" {
		return RecoveryMessage{}, &env.MessageError{Kind: env.MsgRecovery, Reason: d.Reason}
	}
	return m, nil
}
