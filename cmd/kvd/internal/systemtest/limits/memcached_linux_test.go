package limits

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"math"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/memcached"
)

func dialMemcached(n *node) (stream, error) { return dialTCP(n.Ready.Memcached) }

// textProtocol includes the meta commands, which share a connection with the text commands.
var textProtocol = &protocol{
	name:     "memcached",
	dial:     dialMemcached,
	hello:    textCommand("version", "", nil),
	generate: generateText,
	set: func(key string, value []byte) *request {
		return textCommand("set", fmt.Sprint(key, " 0 0 ", len(value)), value)
	},
	get: func(key string) *request { return textCommand("get", key, nil) },
}

func textCommand(name, args string, value []byte) *request {
	q := &request{kind: name, words: strings.Count(args, " "), read: readText}
	q.add([]byte(strings.TrimSpace(name+" "+args) + "\r\n"))
	if value != nil {
		q.add(value, []byte("\r\n"))
	}
	return q
}

func readText(r *bufio.Reader) (reply, error) {
	for {
		line, err := r.ReadString('\n')
		if err != nil {
			return reply{}, err
		}
		line = strings.TrimSpace(line)
		words := strings.Split(line, " ")
		skipValue := func(size string) error {
			n, _ := strconv.Atoi(size)
			_, err := r.Discard(n + 2)
			return err
		}
		switch {
		case words[0] == "STAT":
		case words[0] == "VALUE":
			if err := skipValue(words[3]); err != nil {
				return reply{}, err
			}
		case words[0] == "VA":
			return reply{}, skipValue(words[1])
		case strings.HasPrefix(line, "SERVER_ERROR outcome unknown"):
			return reply{outcome: inDoubt, text: line}, nil
		case line == "SERVER_ERROR object too large for cache": // an append to a scratch key
			return reply{}, nil
		case words[0] == "SERVER_ERROR", line == "ERROR Too many open connections":
			return reply{outcome: refused, text: line}, nil
		case words[0] == "ERROR", words[0] == "CLIENT_ERROR":
			return reply{outcome: invalid, text: line}, nil
		default:
			return reply{}, nil
		}
	}
}

func generateText(g *generator) (all []*request) {
	fixtures := strings.Join(fixtureKeys, " ")
	many := strings.Join(manyKeys("", 16000), " ")
	for _, c := range memcached.Commands() {
		shapes := []string{"", "1"}
		var value []byte
		switch {
		case c.HasValue:
			value = g.value
			key, size := scratchKeys[0], len(value)
			shapes = []string{fmt.Sprint(key, " 0 0 ", size), fmt.Sprint(key, " 0 0 ", size, " 1"),
				fmt.Sprint(key, " ", size)}
		case c.HasManyKeys:
			shapes = []string{"0 " + fixtures, "0 " + many} // 0 is an expiry time, or one more key
		case c.HasKey:
			shapes = []string{scratchKeys[0], scratchKeys[0] + " 0", counterKey + " 1"}
			if c.Name == "mg" { // others would ignore the flag, and change the fixture
				shapes = append(shapes, fixtureKeys[0]+" v")
			}
		}
		for _, shape := range shapes {
			all = append(all, textCommand(c.Name, shape, value))
		}
	}
	return all
}

var binaryProtocol = &protocol{
	name:     "memcached-binary",
	dial:     dialMemcached,
	hello:    packet(opcodeNoop, 0, "", nil),
	generate: generateBinary,
	set:      func(key string, value []byte) *request { return packet(opcodeSet, 8, key, value) },
	get:      func(key string) *request { return packet(opcodeGet, 0, key, nil) },
}

const opcodeGet, opcodeSet, opcodeNoop = 0x00, 0x01, 0x0a

// packet encodes a request whose extras are zero. It is followed by a no-op with the opaque value 1,
// which marks the end of the response, also of a quiet command.
func packet(opcode byte, extras int, key string, value []byte) *request {
	header := make([]byte, 24+extras)
	header[0] = 0x80
	header[1] = opcode
	binary.BigEndian.PutUint16(header[2:], uint16(len(key)))
	header[4] = byte(extras)
	binary.BigEndian.PutUint32(header[8:], uint32(extras+len(key)+len(value)))
	noop := [24]byte{0: 0x80, 1: opcodeNoop, 15: 1}
	q := &request{kind: fmt.Sprintf("opcode 0x%02x", opcode), read: readPackets}
	return q.add(header, []byte(key), value, noop[:])
}

func readPackets(r *bufio.Reader) (result reply, _ error) {
	for {
		if first, err := r.Peek(1); err == nil && first[0] != 0x81 {
			return readText(r) // a connection is rejected before its protocol is known
		}
		var header [24]byte
		if _, err := io.ReadFull(r, header[:]); err != nil {
			return result, err
		}
		size := int(binary.BigEndian.Uint32(header[8:]))
		text, _ := r.Peek(min(size, 300)) // Discard reports the error
		switch binary.BigEndian.Uint16(header[6:]) {
		case 0x00, 0x01, 0x02, 0x03, 0x05: // the result depends on the value of the key
		case 0x82, 0x86:
			result = worse(result, reply{outcome: refused, text: string(text)})
		case 0x84:
			result = worse(result, reply{outcome: inDoubt, text: string(text)})
		default:
			result = worse(result, reply{outcome: invalid, text: string(text)})
		}
		if _, err := r.Discard(size); err != nil || header[15] == 1 {
			return result, err
		}
	}
}

// generateBinary tries every opcode that the node knows with every layout of a packet.
func generateBinary(g *generator) (all []*request) {
	for i := range math.MaxUint8 + 1 {
		opcode := byte(i)
		if g.try(packet(opcode, 0, "", nil)).text == "Unknown command" {
			continue
		}
		for _, extras := range []int{0, 4, 8, 20} {
			key := scratchKeys[0]
			g.try(packet(opcodeSet, 8, key, g.value[:1000]))
			if g.try(packet(opcode, extras, key, nil)).bytes > 1000 { // it returns the value
				key = fixtureKeys[0]
			}
			all = append(all, packet(opcode, extras, "", nil), packet(opcode, extras, key, nil),
				packet(opcode, extras, counterKey, nil), packet(opcode, extras, scratchKeys[0], g.value))
		}
	}
	return all
}
