package replication

import (
	"encoding/binary"

	"kvd/replication/fields"
)

// lineStep is what a message between lines is for. Wire values.
type lineStep uint8

const (
	lineAsk  lineStep = 1 // tell me where you are, and take the pledge if there is one
	lineEnd  lineStep = 2 // the pledge is over
	lineTell lineStep = 3 // that is where I am
)

const (
	lineFresh  = 1 << 0 // the disk was empty when it came to the sender
	lineStored = 1 << 1 // the topology that the sender knows is in its store
)

// lineMessage goes between nodes of any line (recovery_generation.go). Its head has the cluster
// alone:
//
//	step u8 | flags u8 | pledge u64 | line u64 | turn uvarint | epoch uvarint | disk u64
//	value field: of the register, or empty
//
// Numbers of fixed size are little endian. Disk 9, in turn 5 of the first line and epoch 4, is
// pledged to line 7:
//
//	03 02 07 00 00 00 00 00 00 00  00 00 00 00 00 00 00 00  05 04  09 00 00 00 00 00 00 00  00
type lineMessage struct {
	step   lineStep
	flags  uint8
	pledge uint64 // that is asked for, that ends, or that the sender has taken; 0: none
	line   uint64 // of the topology that the sender knows
	turn   uint64
	epoch  uint64
	disk   uint64
	value  []byte
}

func (m *lineMessage) appendTo(dst []byte) []byte {
	dst = append(dst, byte(m.step), m.flags)
	dst = binary.LittleEndian.AppendUint64(dst, m.pledge)
	dst = binary.LittleEndian.AppendUint64(dst, m.line)
	dst = binary.AppendUvarint(binary.AppendUvarint(dst, m.turn), m.epoch)
	dst = binary.LittleEndian.AppendUint64(dst, m.disk)
	return fields.AppendField(dst, m.value)
}

func decodeLine(b []byte) (lineMessage, error) {
	d := decode(b)
	m := lineMessage{step: lineStep(d.Byte()), flags: d.Byte(), pledge: d.Fixed64(),
		line: d.Fixed64(), turn: d.Uvarint(), epoch: d.Uvarint(), disk: d.Fixed64(),
		value: d.Field()}
	switch {
	case m.step < lineAsk || m.step > lineTell:
		d.Fail("unknown step")
	case m.flags&^(lineFresh|lineStored) != 0:
		d.Fail("unknown flags")
	case len(d.Rest) > 0:
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return lineMessage{}, &PeerMessageError{peerLine, d.Reason}
	}
	return m, nil
}
