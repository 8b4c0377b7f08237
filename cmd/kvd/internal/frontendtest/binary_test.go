package frontendtest

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"strconv"
	"strings"
)

// binaryCommands has the data commands of memcached's binary protocol. Each has the effect of a
// command of the text protocol.
var binaryCommands = []struct {
	opcode, quietOpcode byte // the latter is 0 if there is none
	like                string
}{
	{0x00, 0x09, "get a"}, {0x0c, 0x0d, "get a"}, {0x1d, 0x1e, "gat 2h:s a"}, {0x23, 0x24, "gat 2h:s a"},
	{0x01, 0x11, "set a 7 2h:s"}, {0x01, 0x11, "cas a 7 $version"}, {0x02, 0x12, "add a 7"},
	{0x03, 0x13, "replace a 7"}, {0x04, 0x14, "delete a"}, {0x05, 0x15, "incr a 3"}, {0x06, 0x16, "decr a 3"},
	{0x0e, 0x19, "append a 7"}, {0x0f, 0x1a, "prepend a 7"}, {0x1c, 0, "touch a 2h:s"}, {0x08, 0x18, "flush_all"},
}

const (
	noopOpcode           = 0x0a
	binaryHeaderBytes    = 24
	binaryUnknownCommand = 0x81
	binaryOutcomeUnknown = 0x84
)

func binaryName(opcode byte) string { return fmt.Sprintf("0x%02x", opcode) }

func binaryPacket(opcode byte, cas uint64, extras []byte, key, value string) string {
	header := make([]byte, binaryHeaderBytes)
	header[0], header[1], header[4] = 0x80, opcode, byte(len(extras))
	binary.BigEndian.PutUint16(header[2:], uint16(len(key)))
	binary.BigEndian.PutUint32(header[8:], uint32(len(extras)+len(key)+len(value)))
	binary.BigEndian.PutUint64(header[16:], cas)
	return string(header) + string(extras) + key + value
}

func (c *connection) readPacket() (opcode byte, status uint16, value string) {
	header := make([]byte, binaryHeaderBytes)
	_, err := io.ReadFull(c.in, header)
	c.err = cmp.Or(c.err, err)
	body := make([]byte, binary.BigEndian.Uint32(header[8:]))
	_, err = io.ReadFull(c.in, body)
	c.err = cmp.Or(c.err, err)
	valueAt := int(header[4]) + int(binary.BigEndian.Uint16(header[2:]))
	return header[1], binary.BigEndian.Uint16(header[6:]), string(body[valueAt:])
}

// callBinary sends a text command as a packet, and returns the reply as the text protocol has it.
func (c *connection) callBinary(opcode byte, cmd command) reply {
	words := append(strings.Fields(c.space.line(cmd.line)), "", "")
	name, key, value := words[0], words[1], words[2]
	extras := binary.BigEndian.AppendUint32(nil, uint32(hoursOf(words)*3600))
	switch name {
	case "set", "add", "replace", "cas":
		extras = append(make([]byte, 4), extras...) // after the flags
	case "gat":
		key, value = value, ""
	case "touch":
		value = ""
	case "incr", "decr":
		extras = append(binary.BigEndian.AppendUint64(nil, uint64(number(value))), make([]byte, 12)...)
		value = ""
	default:
		extras = nil
	}
	cas, _ := strconv.ParseUint(cmd.version, 10, 64)
	c.send(binaryPacket(opcode, cas, extras, key, value) + binaryPacket(noopOpcode, 0, nil, "", ""))
	responseOpcode, status, text := c.readPacket()
	if responseOpcode != noopOpcode {
		c.readPacket()
	}
	switch {
	case c.err != nil:
		return reply{unknown, c.err.Error()}
	case status == binaryOutcomeUnknown:
		return reply{unknown, text}
	case status != 0:
		return reply{notExecuted, fmt.Sprintf("status %#x: %s", status, text)}
	case name == "get", name == "gat":
		return reply{executed, c.space.strip(text)}
	case responseOpcode != noopOpcode && (name == "incr" || name == "decr"):
		return reply{executed, fmt.Sprint(binary.BigEndian.Uint64([]byte(text)))}
	}
	return reply{executed, anyResult} // the status is the whole result
}
