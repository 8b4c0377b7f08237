package replication

import (
	"encoding/binary"

	"kvd/replication/fields"
)

// recoveryStep is what a message between lines is for. Wire values.
type recoveryStep uint8

const (
	recoveryQuery    recoveryStep = 1 // tell me where you are, and take the pledge if there is one
	recoveryLift     recoveryStep = 2 // the pledge is over
	recoveryPosition recoveryStep = 3 // that is where I am
)

const (
	recoveryFresh  = 1 << 0 // the disk was empty when it came to the sender
	recoveryStored = 1 << 1 // the topology that the sender knows is in its store
)

// recoveryMessage goes between nodes of any line (recovery_generation.go). Its head has the cluster
// alone:
//
//	step u8 | flags u8 | pledge u64 | line u64 | turn uvarint | epoch uvarint | disk u64
//	value field: of the register, or empty
//
// Numbers of fixed size are little endian. Disk 9, in turn 5 of the first line and epoch 4, is
// pledged to line 7:
//
//	03 02 07 00 00 00 00 00 00 00  00 00 00 00 00 00 00 00  05 04  09 00 00 00 00 00 00 00  00
type recoveryMessage struct {
	step       recoveryStep
	flags      uint8
	fence      uint64 // that is asked for, that ends, or that the sender has taken; 0: none
	generation uint64 // of the topology that the sender knows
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
