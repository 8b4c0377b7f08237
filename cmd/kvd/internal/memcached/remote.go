package memcached

import (
	"encoding/binary"
	"errors"
	"math"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/replication/access"
	"kvd/replication/fields"
)

// part is an operation on one key, which can run at the leader of the key's partition. The node
// that has the connection authorizes it and formats its result. Numbers are encoded as uvarints:
//
//	request: 'm' | verb | options | flags | exptime | createExptime | cas | delta | initial |
//	         key with its length | value
//	result:  status | flags | size | ttl | cas | value
type part struct {
	*operation
	key    []byte // includes the bucket prefix
	result *result
	meter  memory.Meter
	txn    frontend.Metered
}

func (p *part) command() frontend.Command {
	needs := p.txnOptions()
	needs.Meter = &p.meter
	return frontend.Command{Options: needs, Keys: [][]byte{p.key}, Do: p.do, Remote: p}
}

func (p *part) do(t frontend.Txn) error {
	p.meter.Begin()
	p.meter.Owner = p
	p.txn = frontend.Metered{Txn: t, Meter: &p.meter}
	p.apply(&p.txn, p.key, p.result)
	return p.result.err
}

// DropAttempt implements the Owner of a memory.Meter. It frees what the last run of do has kept.
func (p *part) DropAttempt() {
	p.txn.Txn = nil
	*p.result = result{}
}

func appendNumbers(dst []byte, numbers ...uint64) []byte {
	for _, n := range numbers {
		dst = binary.AppendUvarint(dst, n)
	}
	return dst
}

// AppendRequest implements frontend.Remote.
func (p *part) AppendRequest(dst []byte) []byte {
	dst = appendNumbers(append(dst, frontend.Memcached, byte(p.verb), byte(p.options)),
		uint64(p.flags), uint64(p.exptime), uint64(p.createExptime), p.cas, p.delta, p.initial)
	return append(fields.AppendField(dst, p.key), p.value...)
}

var (
	errBadRequest = errors.New("the partition leader cannot decode the memcached command")
	errBadResult  = errors.New("cannot decode the partition leader's result of a memcached command")
)

// Decode is the frontend.Decoder of the commands that other nodes send to a partition leader.
func Decode(request []byte, _ *access.Guard) (frontend.Job, error) {
	p, err := decodePart(request)
	if err != nil {
		return frontend.Job{}, err
	}
	return frontend.Job{Do: p.do, Result: p.result.encode, Meter: &p.meter}, nil
}

func decodePart(request []byte) (*part, error) {
	d := fields.Decoder{Rest: request}
	frontEnd := d.Byte()
	o := &operation{verb: verb(d.Byte()), options: options(d.Byte()), flags: uint32(d.Uvarint()),
		exptime: int64(d.Uvarint()), createExptime: int64(d.Uvarint()), cas: d.Uvarint(),
		delta: d.Uvarint(), initial: d.Uvarint()}
	key := d.Field()
	o.value = d.Rest
	isKnown := o.verb != 0 && o.verb < verbEnd && o.options < optionsEnd
	if d.Reason != "" || frontEnd != frontend.Memcached || !isKnown || len(key) == 0 {
		return nil, errBadRequest
	}
	return &part{operation: o, key: key, result: new(result)}, nil
}

func (r *result) encode() []byte {
	out := make([]byte, 0, 4*binary.MaxVarintLen64+len(r.value))
	out = appendNumbers(append(out, byte(r.status)), uint64(r.flags), uint64(r.size), uint64(r.ttl),
		r.cas)
	return append(out, r.value...)
}

// SetResult implements frontend.Remote.
func (p *part) SetResult(encoded []byte) error {
	d := fields.Decoder{Rest: encoded}
	r := result{status: status(d.Byte()), flags: uint32(d.Uvarint()),
		size: int(min(d.Uvarint(), math.MaxInt32)), ttl: int64(d.Uvarint()), cas: d.Uvarint()}
	r.value = d.Rest
	hasValue := r.status == statusOK && p.has(returnsValue)
	hasWrongSize := hasValue && len(r.value) != r.size
	if d.Reason != "" || r.status >= statusEnd || hasWrongSize {
		return errBadResult
	}
	*p.result = r
	return nil
}
