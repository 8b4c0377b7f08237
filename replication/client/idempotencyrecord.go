package client

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"crypto/sha3"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/replication/access"
	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// ErrIdempotencyKeyReused means that a different request has used the same idempotency key on the
// same key. Nothing was written. It also matches ErrBadRequest.
var ErrIdempotencyKeyReused = fmt.Errorf("%w: the idempotency key was already used for a "+
	"different request; repeat that request unchanged, or use a new idempotency key", ErrBadRequest)

const (
	// recordTTL is how long a request can be repeated. commitTimeOf subtracts it from the expiry
	// time of a record, so it is part of the stored format.
	recordTTL = 24 * time.Hour
	// maxRecordedBytes limits the values that a record holds.
	maxRecordedBytes = 1 << 20
)

// outcome is the final result of a write with an idempotency key.
type outcome struct {
	failedCheck int // index of the check that was not met, or -1
	TxnResult
	refusal error // one of refusals, or nil
}

// refusals are the errors of an addition. Like a failed check, each is an outcome.
var refusals = []error{ErrNoNumber, ErrOverflow}

// refusalOf returns the one of refusals that err matches, or nil.
func refusalOf(err error) error {
	if i := slices.IndexFunc(refusals, func(r error) bool { return errors.Is(err, r) }); i >= 0 {
		return refusals[i]
	}
	return nil
}

// record is the idempotency record of one request: a key that stores the outcome, so that a
// repetition can return it; see idempotency.go. The outcome can hold the values of other keys,
// which a user who may read the record need not be allowed to read. The value is therefore
// encrypted with a hash of the idempotency key and the request. A different request fails to
// decrypt it, which reveals a reused idempotency key. The plaintext is:
//
//	failedCheck+1 uvarint | for each read: version, revision, expires uvarint | value field
//
// The value field is empty if there is no value, and otherwise has the byte 1 and the value. If an
// addition was refused, the first number is refusalCode plus its index in refusals, and ends it.
//
// A slot for each addition follows the ciphertext, in which the node records the sum under a mask;
// see wire.RecordSum.
//
// If the request spans partitions, a slot for each write follows those. The coordinator
// stores there the revisions of the writes outside the record's partition; see
// wire.Txn.RecordsVersions. A standalone node of version 1.2 has records without slots.
type record struct {
	key    []byte
	cipher cipher.AEAD
	secret [sha256.Size]byte
	sums   int // the additions
	slots  int
}

// refusalCode is above the number of checks that a request can have.
const refusalCode = 1 << 32

// newRecord returns the record for r, whose encoding is op. The record belongs to the first written
// key in sort order, and is in its bucket and partition. Users are granted rights on key prefixes
// of up to access.MaxPrefixBytes. The record's key begins with that many bytes of the written key,
// so the same rights apply to both.
func newRecord(r *idempotentRequest, op *wire.Op) record {
	byKey := func(a, b TxnWrite) int { return bytes.Compare(a.Key, b.Key) }
	owner := slices.MinFunc(r.txn.Writes, byKey).Key
	name := fields.AppendField(fields.AppendField(nil, owner), []byte(r.txn.IdempotencyKey))
	id := sha256.Sum256(name)
	secret := sha256.Sum256(op.AppendTo(append(name, r.kind)))
	block, _ := aes.NewCipher(secret[:]) // neither call can fail with this key size
	aead, _ := cipher.NewGCMWithRandomNonce(block)
	prefix := owner[:min(len(owner), access.MaxPrefixBytes)]
	rec := record{key: ring.IdempotencyRecord(prefix, owner, [16]byte(id[:])), cipher: aead,
		secret: secret}
	for _, w := range r.txn.Writes {
		if w.Add {
			rec.sums++
		}
	}
	if op.Txn.SpansPartitions() {
		rec.slots = len(op.Txn.Writes)
	}
	return rec
}

// seal returns the value that records o. If the reads are too large, a request that would write is
// refused, and one that has failed is recorded without their values.
func (r record) seal(o outcome, hasWrites bool) ([]byte, error) {
	size := 0
	for _, s := range o.Reads {
		size += len(s.Value)
	}
	if size > maxRecordedBytes && hasWrites {
		return nil, fmt.Errorf("%w: with an idempotency key, it can read at most %d bytes; read "+
			"fewer keys", ErrTxnTooLarge, maxRecordedBytes)
	}

	code := uint64(o.failedCheck + 1)
	if o.refusal != nil {
		code = refusalCode + uint64(slices.Index(refusals, o.refusal))
	}
	plain := binary.AppendUvarint(nil, code)
	for _, s := range o.Reads {
		plain = binary.AppendUvarint(plain, s.Version)
		plain = binary.AppendUvarint(plain, s.Revision)
		plain = binary.AppendUvarint(plain, millisecondsOf(s.Expires))
		var value []byte
		if s.Version > 0 && size <= maxRecordedBytes {
			value = append([]byte{1}, s.Value...)
		}
		plain = fields.AppendField(plain, value)
	}
	return r.cipher.Seal(nil, nil, plain, nil), nil
}

// sumMasks returns the initial content of the slots for the sums. It depends on the ciphertext,
// whose nonce is random, so no mask is used twice.
func (r record) sumMasks(sealed []byte) []byte {
	if r.sums == 0 {
		return nil
	}
	return sha3.SumSHAKE256(slices.Concat(r.secret[:], sealed), wire.SumSlotBytes*r.sums)
}

// open returns the outcome of a request, given the state of its record.
func (r record) open(stored KeyState, request *idempotentRequest) (outcome, error) {
	end := max(len(stored.Value)-wire.VersionSlotBytes*r.slots, 0)
	slots := stored.Value[end:]
	sealed := stored.Value[:max(end-wire.SumSlotBytes*r.sums, 0)]
	plain, err := r.cipher.Open(nil, nil, sealed, nil)
	if err != nil && r.sums == 0 {
		slots = nil
		plain, err = r.cipher.Open(nil, nil, stored.Value, nil)
	}
	if err != nil {
		return outcome{}, ErrIdempotencyKeyReused
	}
	o, ok := decodeOutcome(plain, request)
	if !ok {
		return outcome{}, fmt.Errorf("%w: its record is malformed", ErrIdempotencyKeyReused)
	}
	o.Time = commitTimeOf(stored)
	if o.failedCheck >= 0 || o.refusal != nil {
		return o, nil
	}

	o.Writes = writeResultsOf(stored, request.txn.Writes, slots)
	sums, masks := stored.Value[len(sealed):], r.sumMasks(sealed)
	for i, w := range request.txn.Writes {
		if w.Add {
			value, expires := wire.RecordedSum(sums, masks)
			o.Writes[i].Value, o.Writes[i].Expires = value, timeOf(expires)
			sums, masks = sums[wire.SumSlotBytes:], masks[wire.SumSlotBytes:]
		}
	}
	return o, nil
}

// decodeOutcome decodes a decrypted record, and reports whether it fits the request.
func decodeOutcome(plain []byte, request *idempotentRequest) (o outcome, ok bool) {
	d := fields.Decoder{Rest: plain}
	check := d.Uvarint()
	if i := check - refusalCode; i < uint64(len(refusals)) {
		return outcome{failedCheck: -1, refusal: refusals[i]}, len(d.Rest) == 0
	}
	keys := request.txn.Reads
	if check > 0 {
		keys = request.failureReads
	}
	reads := make([]wire.KeyState, len(keys))
	for i := range reads {
		reads[i] = wire.KeyState{Version: d.Uvarint(), Revision: d.Uvarint(), Expires: d.Uvarint()}
		if value := d.Field(); len(value) > 0 {
			reads[i].Value = value[1:]
		}
	}
	ok = d.Reason == "" && len(d.Rest) == 0 && check <= uint64(len(request.txn.Checks))
	return outcome{failedCheck: int(check) - 1, TxnResult: TxnResult{Reads: statesOf(reads)}}, ok
}

// writeResultsOf returns the results of the writes that were committed with a record. The record
// cannot contain them, because versions are assigned only at the commit. They follow from its own
// version, however: it is the last write of the transaction, whose writes in one partition get
// consecutive versions. Those of other partitions are in the slots.
func writeResultsOf(stored KeyState, writes []TxnWrite, slots []byte) []KeyState {
	// In a cluster, the revision of a tombstone is its version with this bit set. A standalone node
	// has no such revisions, so an IfRevision condition with one fails there. That is allowed,
	// because for an absent key the condition may fail without a change.
	const tombstone = 1 << 63
	states := make([]wire.KeyState, len(writes))
	local := stored.Version
	for i, w := range slices.Backward(writes) {
		var version uint64
		if len(slots) > 0 {
			version = binary.LittleEndian.Uint64(slots[wire.VersionSlotBytes*i:]) &^ tombstone
		}
		if version == 0 {
			local--
			version = local
		}
		switch {
		case w.Delete:
			states[i].Revision = tombstone | version
		case w.TTL > 0:
			w.Expires = commitTimeOf(stored).Add(w.TTL).Add(time.Millisecond - 1) // rounds up
			fallthrough
		default:
			states[i] = wire.KeyState{Version: version, Revision: version,
				Expires: millisecondsOf(w.Expires)}
		}
	}

	return statesOf(states)
}

// commitTimeOf returns when a record was written, by the cluster's clock. A record expires
// recordTTL after that time.
func commitTimeOf(stored KeyState) time.Time { return stored.Expires.Add(-recordTTL) }

// millisecondsOf returns an expiry time in Unix milliseconds, or 0 for the zero time.
func millisecondsOf(t time.Time) uint64 {
	if t.IsZero() {
		return 0
	}
	return uint64(t.UnixMilli())
}

// timeOf is the inverse of millisecondsOf.
func timeOf(milliseconds uint64) time.Time {
	if milliseconds == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(min(milliseconds, wire.MaxExpires))).UTC()
}

// skipRecords returns the bound at which a scan continues instead of bound. If that lies among the
// idempotency records of a key, of which a counter can have millions, it is moved past them.
func skipRecords(bound []byte, isReverse bool) []byte {
	key := bytes.TrimSuffix(bound, []byte{0}) // a lower bound may be the successor of a key
	if !ring.IsIdempotencyRecord(key) {
		return bound
	}
	// The records of one key differ only in their hexadecimal IDs, which lie between all zeros and
	// all f.
	common := key[:len(key)-ring.IdempotencyIDBytes]
	if isReverse {
		return slices.Concat(common, bytes.Repeat([]byte{'0'}, ring.IdempotencyIDBytes))
	}
	return slices.Concat(common, bytes.Repeat([]byte{'f'}, ring.IdempotencyIDBytes), []byte{0})
}
