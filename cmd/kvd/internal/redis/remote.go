package redis

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/replication/access"
	"kvd/replication/fields"
	"kvd/replication/wire"
)

// In a cluster, a batch of commands (batch.go) runs at the leader of its partition, so it is
// encoded together with all that its commands may depend on. The client's node calls AppendRequest.
// The leader calls Decode, runs the batch with do, and responds with encodeResult. The client's
// node passes that to SetResult. Numbers are uvarints, and a field is a length and that many bytes.
//
//	request:  'r' | options | prefix field | user | count | ( key field | revision )...
//	          | count | ( name field | count | argument field... )...
//	result:   is stale | done | hits | misses | offset of each placeholder... | replies
//
// The user is a frontend.Principal, and the keys with revisions are those of WATCH. "is stale"
// means that one of them has changed. done is the number of commands that have been executed, and
// hits and misses count their lookups for INFO.
//
// A MULTI may contain commands that must run in the client's session, and not at the leader (see
// multi). A placeholder stands for such a command, and is encoded as an empty name without
// arguments. The result has the offset in the replies at which the session inserts its reply.

// The options of a request. remoteV3 asks for replies in RESP3, and remoteTransaction marks a batch
// that is a transaction.
const (
	remoteV3          = 1 << iota // wire value
	remoteTransaction             // wire value
	// remoteOnePartition marks a request for a numbered Redis database whose keys are all on one
	// partition; see frontend.Database.
	remoteOnePartition // wire value

	remoteOptions = 1<<iota - 1
)

// AppendRequest implements frontend.Remote.
func (b *batch) AppendRequest(dst []byte) []byte {
	options := byte(0)
	if b.w.V3 {
		options |= remoteV3
	}
	if b.isTransaction {
		options |= remoteTransaction
	}
	if slices.ContainsFunc(b.reqs, request.usesOnePartition) {
		options |= remoteOnePartition
	}

	dst = fields.AppendField(append(dst, frontend.Redis, options), b.call.prefix)
	dst = appendCount(b.call.user.AppendTo(dst), len(b.watched))
	for _, w := range b.watched {
		dst = binary.AppendUvarint(fields.AppendField(dst, w.key), w.revision)
	}

	dst = appendCount(dst, len(b.reqs))
	for _, r := range b.reqs {
		if len(dst) > wire.MaxInvokeBytes {
			break // it will not be sent, and each EVALSHA would add the text of its script
		}
		dst = fields.AppendField(dst, []byte(r.name))
		if r.isPlaceholder() {
			continue
		}
		dst = appendCount(dst, len(r.args))
		for _, arg := range r.args {
			dst = fields.AppendField(dst, arg)
		}
	}

	return dst
}

func appendCount(dst []byte, n int) []byte { return binary.AppendUvarint(dst, uint64(n)) }

// remoteBatch is a batch at the partition leader.
type remoteBatch struct {
	batch
	writer  resp.Writer
	memory  memory.Meter
	offsets []int // for each placeholder, where its reply belongs
	result  []byte
}

// Decode implements frontend.Decoder.
func Decode(encoded []byte, g *access.Guard) (frontend.Job, error) {
	d := fields.Decoder{Rest: encoded}
	b := new(remoteBatch)
	d.Byte() // 'r'
	options := d.Byte()
	b.w = &b.writer
	b.writer.V3 = options&remoteV3 != 0
	b.isTransaction = options&remoteTransaction != 0
	b.meter = &b.memory
	b.writer.Memory = b.meter
	b.call.prefix = d.Field()
	b.call.user = frontend.DecodePrincipal(&d, g)

	for n := d.Uvarint(); n > 0 && d.Reason == ""; n-- {
		b.watched = append(b.watched, watched{key: d.Field(), revision: d.Uvarint()})
	}
	for n := d.Uvarint(); n > 0 && d.Reason == ""; n-- {
		b.reqs = append(b.reqs, b.decodeCommand(&d))
	}
	if d.Reason == "" && (len(d.Rest) > 0 || options > remoteOptions) {
		d.Fail("unknown options")
	}
	if d.Reason != "" {
		return frontend.Job{}, fmt.Errorf("malformed Redis command: %s", d.Reason)
	}
	return frontend.Job{Do: b.do, Result: b.encodeResult, Meter: b.meter}, nil
}

func (b *remoteBatch) decodeCommand(d *fields.Decoder) (r request) {
	name := d.Field()
	if len(name) == 0 {
		i := len(b.offsets)
		b.offsets = append(b.offsets, 0)
		return request{command: placeholder(func(offset int) { b.offsets[i] = offset })}
	}

	n := d.Uvarint()
	for r.args = make([][]byte, 0, min(n, 16)); n > 0 && d.Reason == ""; n-- {
		arg := d.Field()
		if arg == nil {
			arg = []byte{} // commands take nil for an option that is not given
		}
		r.args = append(r.args, arg[:len(arg):len(arg)])
	}

	r.command = commands[string(name)]
	if r.command == nil || r.on == nil || !r.accepts(len(r.args)) {
		d.Fail(fmt.Sprintf("unknown command %.32q, or wrong number of arguments", name))
	}
	return r
}

// do makes one attempt to execute the batch in t. It runs again if the transaction is retried.
func (b *remoteBatch) do(t frontend.Txn) error {
	b.result = nil
	clear(b.offsets)
	err := b.attempt(t)
	// The attempt has made the embedded batch the owner, whose DropAttempt would not free b.result.
	b.meter.Owner = b
	if err == errTooLarge {
		return frontend.ErrTooLarge // which keeps its meaning on another node
	}
	return err
}

// DropAttempt frees the memory of a failed attempt; see memory.Meter.Owner.
func (b *remoteBatch) DropAttempt() {
	b.batch.DropAttempt()
	b.result = nil
}

func (b *remoteBatch) encodeResult() []byte {
	if b.result != nil {
		return b.result
	}
	dst := make([]byte, 1, 16+len(b.w.Out))
	if b.isStale {
		dst[0] = 1
	}
	dst = appendCount(appendCount(appendCount(dst, b.done), b.call.hits), b.call.misses)
	for _, offset := range b.offsets {
		dst = appendCount(dst, offset)
	}
	b.result = append(dst, b.w.Out...)
	b.w.Out = nil
	return b.result
}

var errMalformedResult = errors.New("malformed result from the partition leader")

// SetResult implements frontend.Remote.
func (b *batch) SetResult(result []byte) error {
	b.discardReplies()
	d := fields.Decoder{Rest: result}
	b.isStale = d.Byte() == 1
	b.done = int(min(d.Uvarint(), uint64(len(b.reqs))))
	b.call.hits = int(d.Uvarint())
	b.call.misses = int(d.Uvarint())

	var placeholders []*request
	var offsets []uint64
	for i := range b.reqs {
		if b.reqs[i].isPlaceholder() {
			placeholders = append(placeholders, &b.reqs[i])
			offsets = append(offsets, d.Uvarint())
		}
	}

	if d.Reason != "" {
		return errMalformedResult
	}

	from := uint64(0)
	for i, offset := range offsets {
		if offset < from || offset > uint64(len(d.Rest)) {
			return errMalformedResult
		}
		b.w.Out = append(b.w.Out, d.Rest[from:offset]...)
		from = offset
		_ = placeholders[i].on(&call{Writer: b.w}) // it only records the position
	}
	b.w.Out = append(b.w.Out, d.Rest[from:]...)
	return nil
}
