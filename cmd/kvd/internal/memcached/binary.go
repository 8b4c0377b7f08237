package memcached

import (
	"encoding/binary"
	"errors"
	"math"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// A packet of the binary protocol is a header and a body. Numbers are big-endian.
//
//	header: magic u8 | opcode u8 | key length u16 | extras length u8 | data type u8 | status u16 |
//	        body length u32 | opaque u32 | cas u64
//	body:   extras | key | value
const (
	requestMagic, responseMagic = 0x80, 0x81
	headerBytes                 = 24
)

// The statuses of a response.
const (
	binaryOK             = 0x00
	binaryNotFound       = 0x01
	binaryExists         = 0x02
	binaryTooLarge       = 0x03
	binaryInvalid        = 0x04
	binaryNotStored      = 0x05
	binaryNotNumber      = 0x06
	binaryAuthError      = 0x20
	binaryUnknownCommand = 0x81
	binaryNoMemory       = 0x82
	binaryNotSupported   = 0x83
	binaryInternalError  = 0x84
	binaryTemporary      = 0x86
)

// The lengths of the extras, which also identify their layout.
const (
	exptimeExtras = 4  // exptime u32
	storageExtras = 8  // flags u32 | exptime u32
	counterExtras = 20 // delta u64 | initial value u64 | exptime u32
)

// binaryCommand describes an opcode. A command on the server, such as stats, has the field server.
// Any other is a key command: it has a verb and a key, and returns a CAS value unless it is a
// delete or a quiet write. extras is the required length of the extras.
type binaryCommand struct {
	server     *serverCommand
	verb       verb
	options    options
	extras     int
	hasValue   bool
	returnsKey bool
	isQuiet    bool
}

// binaryCommands is indexed by opcode.
var binaryCommands = func() (all [math.MaxUint8 + 1]*binaryCommand) {
	define := func(opcode uint8, c binaryCommand) { all[opcode] = &c }
	withQuiet := func(opcode, quietOpcode uint8, c binaryCommand) {
		define(opcode, c)
		c.isQuiet = true
		define(quietOpcode, c)
	}
	const gat = returnsValue | setsExpiry
	withQuiet(0x00, 0x09, binaryCommand{verb: verbGet, options: returnsValue})
	withQuiet(0x0c, 0x0d, binaryCommand{verb: verbGet, options: returnsValue, returnsKey: true})
	withQuiet(0x1d, 0x1e, binaryCommand{verb: verbGet, options: gat, extras: exptimeExtras})
	withQuiet(0x23, 0x24, binaryCommand{verb: verbGet, options: gat, extras: exptimeExtras,
		returnsKey: true})
	define(0x1c, binaryCommand{verb: verbTouch, options: setsExpiry, extras: exptimeExtras})
	withQuiet(0x01, 0x11, binaryCommand{verb: verbSet, extras: storageExtras, hasValue: true})
	withQuiet(0x02, 0x12, binaryCommand{verb: verbAdd, extras: storageExtras, hasValue: true})
	withQuiet(0x03, 0x13, binaryCommand{verb: verbReplace, extras: storageExtras, hasValue: true})
	withQuiet(0x04, 0x14, binaryCommand{verb: verbDelete})
	withQuiet(0x05, 0x15, binaryCommand{verb: verbIncr, options: returnsValue,
		extras: counterExtras})
	withQuiet(0x06, 0x16, binaryCommand{verb: verbDecr, options: returnsValue,
		extras: counterExtras})
	withQuiet(0x0e, 0x19, binaryCommand{verb: verbAppend, hasValue: true})
	withQuiet(0x0f, 0x1a, binaryCommand{verb: verbPrepend, hasValue: true})
	withQuiet(0x07, 0x17, binaryCommand{server: quitCommand})
	withQuiet(0x08, 0x18, binaryCommand{server: flushCommand, extras: exptimeExtras})
	define(0x0a, binaryCommand{server: noopCommand})
	define(0x0b, binaryCommand{server: versionCommand})
	define(0x10, binaryCommand{server: statsCommand})
	define(0x1b, binaryCommand{server: verbosityCommand, extras: exptimeExtras})
	define(0x20, binaryCommand{server: saslListCommand})
	define(0x21, binaryCommand{server: saslAuthCommand, hasValue: true})
	define(0x22, binaryCommand{server: saslAuthCommand, hasValue: true})
	return all
}()

// packetSizes are the lengths of the parts of a body.
type packetSizes struct {
	extras, key int
	value       int64 // negative if the header is inconsistent
}

// readHeader sets the fields of q that a response needs.
func (q *request) readHeader(header []byte) packetSizes {
	q.protocol = binaryProtocol
	q.opcode = header[1]
	q.opaque = binary.BigEndian.Uint32(header[12:])
	q.cas = binary.BigEndian.Uint64(header[16:])
	sizes := packetSizes{extras: int(header[4]), key: int(binary.BigEndian.Uint16(header[2:]))}
	sizes.value = int64(binary.BigEndian.Uint32(header[8:])) - int64(sizes.extras+sizes.key)
	return sizes
}

// readCommand sets the command of q from its opcode, and checks the sizes against it.
func (q *request) readCommand(sizes packetSizes) error {
	c := binaryCommands[q.opcode]
	if c == nil {
		return errUnknown
	}

	acceptsKey := c.server == nil || c.server == statsCommand || c.server == saslAuthCommand
	omitsFlushDelay := c.server == flushCommand && sizes.extras == 0
	switch {
	case sizes.extras != c.extras && !omitsFlushDelay,
		sizes.key > maxKeyBytes,
		sizes.key > 0 && !acceptsKey,
		sizes.key == 0 && c.server == nil,
		sizes.value > 0 && !c.hasValue:
		return errBadPacket
	}

	q.server = c.server
	q.verb = c.verb
	q.options = c.options
	q.isQuiet = c.isQuiet
	q.returnsKey = c.returnsKey
	q.size = int(min(sizes.value, math.MaxInt32))
	if c.verb != verbDelete && (!c.isQuiet || c.verb == verbGet) {
		q.options |= returnsCAS
	}

	// As in memcached, a CAS value makes a write conditional, and takes the place of the condition
	// of add or replace.
	if q.cas != 0 && c.verb != verbGet && c.verb != verbTouch {
		q.options |= comparesCAS
		if c.verb == verbAdd || c.verb == verbReplace {
			q.verb = verbSet
		}
	}
	return nil
}

// readArguments parses the extras, and key, which holds one key or none.
func (q *request) readArguments(extras []byte, key [][]byte) error {
	// Every layout of the extras ends with the exptime.
	if len(extras) > 0 {
		q.exptime = int64(binary.BigEndian.Uint32(extras[len(extras)-exptimeExtras:]))
	}

	switch len(extras) {
	case storageExtras:
		q.flags = binary.BigEndian.Uint32(extras)
	case counterExtras:
		q.delta = binary.BigEndian.Uint64(extras)
		q.initial = binary.BigEndian.Uint64(extras[8:])
		if q.exptime != math.MaxUint32 { // this exptime means that a missing counter is not created
			q.options |= creates
			q.createExptime = q.exptime
		}
	}

	if q.server != nil {
		q.words = key
		return nil
	}
	return q.setKeys(key)
}

// appendHeader begins a response. The caller appends the parts of the body.
func (q *request) appendHeader(out []byte, status uint16, cas uint64, sizes packetSizes) []byte {
	out = binary.BigEndian.AppendUint16(append(out, responseMagic, q.opcode), uint16(sizes.key))
	out = binary.BigEndian.AppendUint16(append(out, byte(sizes.extras), 0), status)
	out = binary.BigEndian.AppendUint32(out, uint32(sizes.extras+sizes.key)+uint32(sizes.value))
	return binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(out, q.opaque), cas)
}

// appendPacket appends a response without extras and without a CAS value.
func (q *request) appendPacket(out []byte, status uint16, key, value string) []byte {
	out = q.appendHeader(out, status, 0, packetSizes{key: len(key), value: int64(len(value))})
	return append(append(out, key...), value...)
}

// appendBinaryResult appends the response to a key command.
func (q *request) appendBinaryResult(out, key []byte, r *result) []byte {
	if !q.returnsKey {
		key = nil
	}

	switch {
	case r.status == statusMissing && q.returnsKey:
		return q.appendPacket(out, binaryNotFound, string(key), "")
	case r.status == statusMissing && (q.verb == verbAppend || q.verb == verbPrepend):
		return q.appendPacket(out, binaryNotStored, "", "Not stored.")
	case r.status == statusMissing:
		return q.appendPacket(out, binaryNotFound, "", "Not found")
	case r.status != statusOK:
		return q.appendPacket(out, binaryExists, "", "Data exists for key.")
	case q.verb == verbGet, q.verb == verbTouch:
		// The extras are the 4 bytes of the flags.
		out = q.appendHeader(out, binaryOK, r.cas, packetSizes{4, len(key), int64(len(r.value))})
		return append(append(binary.BigEndian.AppendUint32(out, r.flags), key...), r.value...)
	case q.verb == verbIncr, q.verb == verbDecr:
		n, _ := strconv.ParseUint(string(r.value), 10, 64) // the operation has formatted it
		out = q.appendHeader(out, binaryOK, r.cas, packetSizes{value: 8})
		return binary.BigEndian.AppendUint64(out, n)
	}

	return q.appendHeader(out, binaryOK, r.cas, packetSizes{})
}

// appendBinaryReply appends the response to a command on the server.
func (q *request) appendBinaryReply(out []byte, r *reply) []byte {
	for _, stat := range r.stats {
		out = q.appendPacket(out, binaryOK, stat[0], stat[1])
	}
	return q.appendPacket(out, binaryOK, "", r.data)
}

// appendBinaryError sends the message of the text protocol without its first word.
func (q *request) appendBinaryError(out []byte, err error) []byte {
	line := formatError(err)
	class, message, _ := strings.Cut(line, " ")
	status := uint16(binaryTemporary)
	switch replyError(line) {
	case errUnknown:
		status = binaryUnknownCommand
		message = "Unknown command"
		if q.server == statsCommand {
			status = binaryNotFound
			message = "Not found"
		}
	case errNoNumber:
		status = binaryNotNumber
	case errTooLarge:
		status = binaryTooLarge
	case errNoMemory, errNoReplyMemory:
		status = binaryNoMemory
	case errNoAuth, errWrongPass, errMechanism, errDenied, errNoFlush:
		status = binaryAuthError
	default:
		switch {
		case class == "CLIENT_ERROR":
			status = binaryInvalid
		case frontend.IsInDoubt(err):
			status = binaryInternalError
		case errors.Is(err, client.ErrNotLinearizable):
			status = binaryNotSupported
		}
	}

	return q.appendPacket(out, status, "", message)
}
