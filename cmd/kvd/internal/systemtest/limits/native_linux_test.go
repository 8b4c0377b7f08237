package limits

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/quic-go/quic-go"

	"kvd/lsm/kv"
	"kvd/netquic"
	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The test writes the frames of docs/reference/protocol.md itself, because a netquic.Client cannot be slow, and
// would copy each request.
var nativeProtocol = &protocol{
	name:     "native",
	dial:     dialQUIC,
	hello:    frame("greeting", 0, nil),
	generate: generateNative,
	set: func(key string, value []byte) *request {
		return nativeOp(&wire.Op{Kind: wire.KindWrite, Key: []byte(linearizable + key), Value: value})
	},
	get: func(key string) *request {
		return nativeOp(&wire.Op{Kind: wire.KindRead, Key: []byte(linearizable + key)})
	},
}

type quicStream struct {
	*quic.Stream
	conn *quic.Conn
}

func (s quicStream) Close() error { return s.conn.CloseWithError(0, "done") }

func dialQUIC(n *node) (stream, error) {
	const window = 512 << 10 // small, so that the data of a slow reader waits at the node
	// The node is a child of the test, so there is no need to authenticate it.
	conn, err := quic.DialAddr(context.Background(), n.Addr,
		&tls.Config{InsecureSkipVerify: true, NextProtos: []string{netquic.Protocol}},
		&quic.Config{KeepAlivePeriod: 5 * time.Second, MaxStreamReceiveWindow: window})
	if err != nil {
		return nil, err
	}
	s, err := conn.OpenStream()
	if err != nil {
		_ = conn.CloseWithError(0, "done")
		return nil, err
	}
	return quicStream{s, conn}, nil
}

const nativeTimeout = 20 * time.Second // leaves a slow sender time to complete its request

func nativeOp(op *wire.Op) *request { return frame(op.Kind.String(), nativeTimeout, op.Encode()) }

func frame(kind string, timeout time.Duration, message []byte) *request {
	header := binary.LittleEndian.AppendUint32(nil, uint32(13+len(message)))
	header = binary.LittleEndian.AppendUint64(append(header, 1), 1)
	header = binary.LittleEndian.AppendUint32(header, uint32(timeout.Milliseconds()))
	q := &request{kind: kind, read: readFrame}
	if timeout == 0 {
		q.read = func(r *bufio.Reader) (reply, error) {
			_, err := readFrame(r)
			return reply{}, err
		}
	}
	return q.add(header, message)
}

func readFrame(r *bufio.Reader) (reply, error) {
	var header [14]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return reply{}, err
	}
	size := int(binary.LittleEndian.Uint32(header[:])) - 10
	start, err := r.Peek(min(size, 300))
	if err != nil {
		return reply{}, err
	}
	result := nativeReply(header[13], start)
	_, err = r.Discard(size)
	return result, err
}

// nativeReply classifies a response by its transport status and the start of its body.
func nativeReply(transportStatus byte, body []byte) reply {
	const overloaded, expired = 2, 4
	if transportStatus == overloaded || transportStatus == expired {
		return reply{outcome: refused, text: fmt.Sprint("transport status ", transportStatus)}
	}
	if transportStatus != 0 || len(body) == 0 {
		return reply{outcome: failed, text: fmt.Sprintf("transport status %d: %q", transportStatus, body)}
	}
	o := invalid
	switch wire.Status(body[0]) {
	case wire.StatusOK, wire.StatusNotFound, wire.StatusCondition, wire.StatusCheck, wire.StatusSiblings:
		return reply{}
	case wire.StatusOverloaded, wire.StatusDiskFull, wire.StatusSuspended, wire.StatusExpired,
		wire.StatusUnavailable, wire.StatusEpoch, wire.StatusNotLeader, wire.StatusClock:
		o = refused
	case wire.StatusInDoubt, wire.StatusInDoubtOf:
		o = inDoubt
	case wire.StatusCorrupt, wire.StatusReadOnly, wire.StatusClosed:
		o = failed
	}
	_, err := wire.DecodeResponse(body)
	if strings.Contains(err.Error(), tooLargeForTheNode) {
		o = refused
	}
	return reply{outcome: o, text: err.Error()}
}

// generateNative encodes every wire.Kind. It sets all fields of a request, and the encoder takes
// those that the kind has. The paths are invalid and the changes are empty, so administrative
// requests change nothing.
func generateNative(g *generator) (all []*request) {
	for kind := wire.KindPing; kind < wire.Kinds; kind++ {
		seen := map[string]bool{}
		for _, bucket := range []string{linearizable, eventual} {
			for _, message := range nativeMessages(kind, bucket, g) {
				if !seen[string(message)] {
					seen[string(message)] = true
					all = append(all, frame(kind.String()+" in "+bucket, nativeTimeout, message))
				}
			}
		}
	}
	return all
}

func nativeMessages(kind wire.Kind, bucket string, g *generator) [][]byte {
	fixture, scratch := []byte(bucket+fixtureKeys[0]), []byte(bucket+scratchKeys[0])
	lower, upper := fixture, append(fixture[:len(fixture):len(fixture)], 0xff)
	var one, many kv.Batch
	one.Put(scratch, g.value[:len(g.value)-len(scratch)])
	var keys [][]byte
	var writes []wire.TxnWrite
	for _, key := range manyKeys(bucket, wire.MaxBatchWrites) {
		keys = append(keys, []byte(key))
		many.Put([]byte(key), g.value[:100])
		writes = append(writes, wire.TxnWrite{Key: []byte(key), Value: g.value[:100]})
	}

	basic := wire.Request{Kind: kind, Key: fixture, Value: g.value, Ops: wire.AppendOperations(nil, &one),
		Lower: lower, Upper: upper, Entries: wire.MaxPageEntries, Bytes: wire.MaxMessageBytes}
	if kind.Writes() {
		basic.Key = scratch
	}
	if _, err := wire.DecodeRequest(basic.AppendTo(nil)); err == nil {
		return [][]byte{basic.AppendTo(nil)}
	}

	read := wire.Op{Kind: wire.KindRead, Key: fixture}
	write := wire.Op{Kind: wire.KindWrite, Key: scratch, Value: g.value}
	op := wire.Op{Kind: kind, Key: fixture, Lower: lower, Upper: upper, Limit: wire.MaxPageEntries,
		Part: ring.PartitionOf(fixture), OnlyPlan: true}
	if g.isStandalone() {
		op.Part = wire.AllKeys
	}
	switch kind {
	case wire.KindBatch:
		return [][]byte{wire.NewBatch(&one).Encode(), wire.NewBatch(&many).Encode()}
	case wire.KindTransact:
		return [][]byte{
			wire.NewTransact(&wire.Txn{Writes: []wire.TxnWrite{{Key: scratch, Value: g.value}}}).Encode(),
			wire.NewTransact(&wire.Txn{Reads: [][]byte{fixture}}).Encode(),
			wire.NewTransact(&wire.Txn{Reads: keys, Writes: writes}).Encode(),
		}
	case wire.KindMultiRead:
		for range wire.MaxMultiKeys {
			op.Value = fields.AppendField(op.Value, read.Encode())
		}
		return [][]byte{op.Encode()}
	case wire.KindMultiWrite:
		op.Value = fields.AppendField(nil, write.Encode())
		return [][]byte{op.Encode()}
	case wire.KindDigest:
		op.Value = wire.AppendDigestRequest(nil, 0, append(keys, fixture))
		return [][]byte{op.Encode()}
	case wire.KindUsers:
		op.Change = []byte(`{"list":true}`)
		return [][]byte{op.Encode()}
	}
	large := op
	large.Key = scratch
	large.Value = g.value
	large.Make = wire.Change{Value: g.value}
	if message := large.Encode(); len(message) > len(g.value) {
		op.Make = wire.Change{If: wire.IfAbsent} // it fails, and returns the value
		if kind == wire.KindWrite {
			return [][]byte{message}
		}
		return [][]byte{message, op.Encode()}
	}
	return [][]byte{op.Encode()}
}
