package replication

import (
	"encoding/binary"

	"kvd/replication/fields"
)

// recoveryStep is the type of a recoveryMessage. These are wire values.
type recoveryStep uint8

const (
	recoveryQuery    recoveryStep = 1 // requests the position, and raises the fence if one is set
	recoveryLift     recoveryStep = 2 // lifts the fence
	recoveryPosition recoveryStep = 3 // reports the sender's position
)

const (
	recoveryFresh  = 1 << 0 // the sender started empty and is catching up
	recoveryStored = 1 << 1 // the sender has stored its topology
)

// recoveryMessage is exchanged between nodes of any generation (recovery_generation.go). Its header
// therefore has the plain cluster ID.
//
//	step u8 | flags u8 | fence u64 | generation u64 | version uvarint | epoch uvarint |
//	disk u64 | value field: a register value, or empty
//
// Fixed-size numbers are little endian. For example, disk 9, at version 5 and epoch 4 of generation
// 0, with a fence for generation 7:
//
//	03 02 07 00 00 00 00 00 00 00  00 00 00 00 00 00 00 00  05 04  09 00 00 00 00 00 00 00  00
type recoveryMessage struct {
	step       recoveryStep
	flags      uint8
	fence      uint64 // to raise, to lift, or the sender's own; 0: none
	generation uint64 // of the sender's topology
	version    uint64
	epoch      uint64
	disk       uint64
	value      []byte
}

func (m *recoveryMessage) appendTo(dst []byte) []byte {
	dst = append(dst, byte(m.step), m.flags)
	dst = binary.LittleEndian.AppendUint64(dst, m.fence)
	dst = binary.LittleEndian.AppendUint64(dst, m.generation)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.version), m.epoch)
	dst = binary.LittleEndian.AppendUint64(dst, m.disk)
	return fields.AppendField(dst, m.value)
}

func decodeRecovery(b []byte) (recoveryMessage, error) {
	d := decode(b)
	m := recoveryMessage{step: recoveryStep(d.Byte()), flags: d.Byte(), fence: d.Fixed64(),
		generation: d.Fixed64(), version: d.Uvarint(), epoch: d.Uvarint(), disk: d.Fixed64(),
		value: d.Field()}
	switch {
	case m.step < recoveryQuery || m.step > recoveryPosition:
		d.Fail("unknown step")
	case m.flags&^(recoveryFresh|recoveryStored) != 0:
		d.Fail("unknown flags")
	case len(d.Rest) > 0:
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return recoveryMessage{}, &PeerMessageError{peerLine, d.Reason}
	}
	return m, nil
}
