package ring

import (
	"bytes"
	"encoding/hex"
)

// A [Companion] key holds auxiliary data in the partition of another key. Its suffix begins with a
// letter for its kind and an ID in hexadecimal. The letters are part of the stored data. No request
// rejects a key of these forms, because older versions accepted every key, and the ID keeps clients
// from naming one by accident.
const (
	hashLetter        = 'h'
	idempotencyLetter = 'i'
)

// ParseHashPart decodes the key of a stored part of a large Redis hash. All parts of a hash have
// the same ID, and the result suffix is what follows it. It is empty for the hash's owner record,
// "p" and a number for a page, and "v" and a number for a blob.
func ParseHashPart(key []byte) (id [16]byte, suffix []byte, ok bool) {
	id, suffix, ok = parseCompanion(key[bytes.IndexByte(key, '/')+1:], hashLetter)
	if len(suffix) == 0 {
		return id, suffix, ok
	}
	isPageOrBlob := suffix[0] == 'p' || suffix[0] == 'v'
	return id, suffix, ok && isPageOrBlob && isDecimal(suffix[1:])
}

// IdempotencyRecord returns the key under which a client records the result of a write to key. It
// begins with prefix, which must be a prefix of key.
func IdempotencyRecord(prefix, key []byte, id [16]byte) []byte {
	return Companion(prefix, key, hex.AppendEncode([]byte{idempotencyLetter}, id[:]))
}

// IsIdempotencyRecord reports whether key has the form that [IdempotencyRecord] returns. Scans and
// exports omit such keys.
func IsIdempotencyRecord(key []byte) bool {
	letter := len(key) - IdempotencyIDBytes - 1
	if letter < 1 || key[letter] != idempotencyLetter || key[letter-1] != '}' {
		return false
	}
	start := bytes.LastIndex(key, []byte(companionMark))
	_, suffix, ok := parseCompanion(key[max(start, 0):], idempotencyLetter)
	return ok && len(suffix) == 0
}

// IdempotencyIDBytes is the length of the hexadecimal ID that ends an [IdempotencyRecord].
const IdempotencyIDBytes = 32

// parseCompanion decodes what follows the prefix of a companion key of the given kind.
func parseCompanion(rest []byte, letter byte) (id [16]byte, suffix []byte, ok bool) {
	rest, ok = bytes.CutPrefix(rest, []byte(companionMark))
	if !ok {
		return id, nil, false
	}
	tag, rest, ok := bytes.Cut(rest, []byte{'}', letter})
	if !ok || !isDecimal(tag) || len(rest) < 2*len(id) {
		return id, nil, false
	}
	_, err := hex.Decode(id[:], rest[:2*len(id)])
	return id, rest[2*len(id):], err == nil
}

func isDecimal(b []byte) bool { return len(b) > 0 && len(bytes.Trim(b, "0123456789")) == 0 }
