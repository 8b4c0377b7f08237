package memcached

import (
	"encoding/binary"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
)

// This file handles clients that speak a protocol that kvd does not implement. Their libraries
// report little more than "server down", so the node's log has to name the cause.

// The header of a request or response of the binary protocol:
//
//	magic u8 | opcode u8 | key length u16 | extras length u8 | data type u8 | status u16 |
//	body length u32 | opaque u32 | cas u64
const (
	binaryRequest, binaryResponse = 0x80, 0x81
	binaryHeaderBytes             = 24
	binaryNotSupported            = 0x83
	binaryRefusal                 = "kvd supports only the memcached text protocol"
)

// refuseBinary appends an error response for each binary request whose header is in received.
func refuseBinary(out, received []byte) []byte {
	const opcodeAt, statusAt, lengthAt, opaqueAt, casAt = 1, 6, 8, 12, 16
	for i := 0; i < frontend.MaxPipeline && len(received) >= binaryHeaderBytes; i++ {
		header := [binaryHeaderBytes]byte{binaryResponse, received[opcodeAt]}
		binary.BigEndian.PutUint16(header[statusAt:], binaryNotSupported)
		binary.BigEndian.PutUint32(header[lengthAt:], uint32(len(binaryRefusal)))
		copy(header[opaqueAt:casAt], received[opaqueAt:]) // the client matches responses by it
		out = append(append(out, header[:]...), binaryRefusal...)

		size := binaryHeaderBytes + uint64(binary.BigEndian.Uint32(received[lengthAt:]))
		if size >= uint64(len(received)) || received[size] != binaryRequest {
			break
		}
		received = received[size:]
	}
	return out
}

// foreign is a protocol that kvd does not implement.
type foreign int

const (
	binaryProtocol foreign = iota
	metaProtocol
	otherProtocol
)

var foreignAdvice = [...]string{
	binaryProtocol: "a memcached client uses the binary protocol, which kvd does not support: " +
		"configure the client for the text protocol",
	metaProtocol: "a memcached client uses the meta commands (mg, ms, ...), which kvd does not " +
		"support: use a client of the classic text protocol",
	otherProtocol: "a client sent HTTP, TLS or another unsupported protocol to the memcached port",
}

// foreignLog holds when each protocol was last logged, in seconds since 1970. Clients reconnect in
// a loop, so each is logged once a minute.
type foreignLog [len(foreignAdvice)]atomic.Int64

func (s *session) logForeign(protocol foreign) {
	const interval = 60
	logged, now := &s.server.foreign[protocol], time.Now().Unix()
	if last := logged.Load(); now/interval != last/interval && logged.CompareAndSwap(last, now) {
		s.server.o.Logger.Warn(foreignAdvice[protocol], "client", s.RemoteAddr().String())
	}
}

// metaCommands are refused. The reader knows them to tell whether a data block follows.
var metaCommands = map[string]*command{
	"mg": &meta, "md": &meta, "ma": &meta, "me": &meta, "mn": &meta,
	"ms": {read: (*arguments).readMetaSet, hasValue: true, needs: frontend.User, do: refuseMeta},
}

var meta = command{read: (*arguments).readWords, needs: frontend.User, do: refuseMeta}

func refuseMeta(s *session, _ *request) (string, error) {
	s.logForeign(metaProtocol)
	return "", errUnknown
}

// readMetaSet reads "key size flag ...".
func (a *arguments) readMetaSet(words [][]byte) error {
	if len(words) < 2 || a.readSize(words[1]) != nil {
		return errUnknown
	}
	a.isDiscarded = true
	return nil
}
