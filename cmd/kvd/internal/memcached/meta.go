package memcached

import (
	"bytes"
	"encoding/base64"
	"strconv"
)

// This file parses the meta commands of memcached (mg, ms, md, ma and me) into a request (see
// request.go), and formats their replies.
//
// A meta command is "NAME key flag ...". A flag is a letter that may be followed by a token. As in
// memcached, a command ignores the flags that only other commands use. The reply repeats the flags
// that return something, in the order of the request. These flags are supported:
//
//   - v, c, t, f, s, k: return the value, CAS value, TTL, client flags, size or key.
//   - O: an opaque token, which the reply repeats.
//   - b: the key is in base64.
//   - q: omit the usual reply.
//   - T, F: set the TTL or the client flags.
//   - C: compare the CAS value.
//   - M: the mode of ms or ma, such as append or decrement.
//   - N: create a missing item, with this TTL.
//   - D, J: the delta and the initial value of ma.
//   - x: md replaces the item with an empty one.

const maxOpaqueBytes = 32

// metaFlags are the flags whose meaning depends on the command.
type metaFlags struct {
	seen uint64 // see bitOf
	mode byte   // the token of M
}

// bitOf returns the bit of a letter in metaFlags.seen, and 0 for most other characters.
func bitOf(flag byte) uint64 { return 1 << (flag - 'A') }

func (f metaFlags) has(flag byte) bool { return f.seen&bitOf(flag) != 0 }

// option returns o if the flag is present.
func (f metaFlags) option(flag byte, o options) options {
	if f.has(flag) {
		return o
	}
	return 0
}

// readMeta parses the key, which is words[0], and the flags.
func (q *request) readMeta(words [][]byte) (f metaFlags, err error) {
	if len(words) == 0 {
		return f, errUnknown
	}

	q.protocol = metaProtocol
	q.words = words
	for _, word := range words[1:] {
		if f.has(word[0]) {
			return f, errDuplicateFlag
		}
		if err := q.readFlag(&f, word[0], word[1:]); err != nil {
			return f, err
		}
		f.seen |= bitOf(word[0])
	}

	q.isQuiet = f.has('q')
	if !f.has('b') || len(words[0]) > maxKeyBytes {
		return f, q.setKeys(words[:1])
	}

	key, err := base64.StdEncoding.AppendDecode(nil, words[0])
	if err != nil {
		return f, errKeyEncoding
	}
	return f, q.setKeys([][]byte{key})
}

func (q *request) readFlag(f *metaFlags, flag byte, token []byte) (err error) {
	switch flag {
	case 'b', 'c', 'f', 'k', 'q', 's', 't', 'v', 'x': // no token; the caller records them in f.seen
	case 'u', 'L', 'P': // kvd has no LRU list, and the other two are hints for proxies
	case 'O':
		if len(token) > maxOpaqueBytes {
			return errLongOpaque
		}
	case 'M':
		if len(token) != 1 {
			return errBadMode
		}
		f.mode = token[0]
	case 'T':
		q.exptime, err = strconv.ParseInt(string(token), 10, 64)
		q.options |= f.option('t', returnsOldTTL) // a flag t before T returns the previous TTL
	case 'N':
		q.createExptime, err = strconv.ParseInt(string(token), 10, 64)
	case 'C':
		q.cas, err = strconv.ParseUint(string(token), 10, 64)
	case 'D':
		q.delta, err = strconv.ParseUint(string(token), 10, 64)
	case 'J':
		q.initial, err = strconv.ParseUint(string(token), 10, 64)
	case 'F':
		var flags uint64
		flags, err = strconv.ParseUint(string(token), 10, 32)
		q.flags = uint32(flags)
	case 'h', 'l':
		return unsupportedFlag(flag, "does not record when an item is read")
	case 'I', 'R':
		return unsupportedFlag(flag, noRecaching)
	case 'E':
		return unsupportedFlag(flag, "assigns all CAS values")
	default:
		return errInvalidFlag
	}

	if err != nil {
		return errBadToken
	}
	return nil
}

const noRecaching = "does not mark items as stale or as being recached"

func unsupportedFlag(flag byte, reason string) error {
	return replyError("CLIENT_ERROR flag " + string(flag) + " is not supported: kvd " + reason)
}

func (q *request) readMetaGet(words [][]byte) error {
	f, err := q.readMeta(words)
	if err == nil && f.has('N') {
		return unsupportedFlag('N', noRecaching)
	}
	q.options |= f.option('v', returnsValue) | f.option('c', returnsCAS) |
		f.option('t', returnsTTL) | f.option('T', setsExpiry)
	return err
}

// readMetaSet parses "key size flag ...". Like readStore, it sets size first.
func (q *request) readMetaSet(words [][]byte) error {
	if len(words) < 2 {
		return errBadLine
	}
	if err := q.readSize(words[1]); err != nil {
		return err
	}

	words[1] = words[0] // drops the size, so that the flags follow the key
	f, err := q.readMeta(words[1:])
	if err != nil {
		return err
	}

	q.options = f.option('c', returnsCAS)
	switch f.mode {
	case 0, 'S': // set
		q.options |= f.option('C', comparesCAS)
	case 'E':
		q.verb = verbAdd
	case 'R': // replace; a set that compares a CAS value already requires an existing item
		q.options |= f.option('C', comparesCAS)
		if !f.has('C') {
			q.verb = verbReplace
		}
	case 'A':
		q.verb = verbAppend
		q.options = q.options | f.option('N', creates) | comparesUnlessZero(q.cas)
	case 'P':
		q.verb = verbPrepend
		q.options = q.options | f.option('N', creates) | comparesUnlessZero(q.cas)
	default:
		return errBadMode
	}

	return nil
}

func comparesUnlessZero(cas uint64) options {
	if cas == 0 {
		return 0
	}
	return comparesCAS
}

func (q *request) readMetaDelete(words [][]byte) error {
	f, err := q.readMeta(words)
	q.options = f.option('C', comparesCAS)
	if f.has('x') {
		q.verb = verbClear
	}
	return err
}

func (q *request) readMetaArithmetic(words [][]byte) error {
	q.delta = 1
	f, err := q.readMeta(words)
	if err != nil {
		return err
	}

	switch f.mode {
	case 0, 'I', '+': // the verb is verbIncr already
	case 'D', '-':
		q.verb = verbDecr
	default:
		return errBadMode
	}

	q.flags = 0 // ma ignores the flag F
	q.options |= f.option('v', returnsValue) | f.option('c', returnsCAS) |
		f.option('t', returnsTTL) | f.option('T', setsExpiry) | f.option('N', creates) |
		comparesUnlessZero(q.cas)
	if f.has('T') && q.flagAt('T') > q.flagAt('N') { // the later flag applies to a new item
		q.createExptime = q.exptime
	}
	return nil
}

func (q *request) readMetaDebug(words [][]byte) error {
	_, err := q.readMeta(words)
	q.isDebug = true
	q.isQuiet = false
	return err
}

// flagAt returns the position of a flag among the flags of the request, or -1.
func (q *request) flagAt(flag byte) int {
	for i, word := range q.words[1:] {
		if word[0] == flag {
			return i
		}
	}
	return -1
}

// appendMetaResult appends the reply to a meta command. Its code is VA (a value follows), HD
// (success), EN (miss), NS (not stored), NF (not found) or EX (the CAS value differs).
func (q *request) appendMetaResult(out []byte, r *result) []byte {
	if q.isDebug {
		return q.appendMetaDebug(out, r)
	}

	// The flag C of mg omits a value that the client already has. That does not apply to two CAS
	// values, because different values can share them: 1, which every value has in a bucket that is
	// not linearizable, and obsoleteCAS (see operation.go).
	isCached := q.verb == verbGet && q.cas == r.cas && q.cas > 1 && q.cas < obsoleteCAS
	hasValue := r.status == statusOK && q.has(returnsValue) && !isCached
	switch {
	case hasValue:
		out = strconv.AppendInt(append(out, "VA "...), int64(r.size), 10)
	case r.status == statusOK:
		out = append(out, "HD"...)
	case q.verb == verbGet:
		out = append(out, "EN"...)
	case q.isNotStored(r.status):
		out = append(out, "NS"...)
	case r.status == statusMissing:
		out = append(out, "NF"...)
	default:
		out = append(out, "EX"...)
	}

	for _, word := range q.words[1:] {
		out = q.appendFlag(out, word, r)
	}
	if hasValue {
		return appendBlock(out, r.value)
	}
	return append(out, newline...)
}

// appendFlag appends what a flag of the request returns, if anything.
func (q *request) appendFlag(out, word []byte, r *result) []byte {
	isStorage := q.isStorage()
	hasCAS := r.status == statusOK || isStorage
	switch flag := word[0]; {
	case flag == 'O':
		return append(append(out, ' '), word...)
	case flag == 'k':
		out = append(append(out, " k"...), q.words[0]...)
		if !bytes.Equal(q.words[0], q.keys[0]) { // the key was sent in base64
			return append(out, " b"...)
		}
	case flag == 'c' && q.has(returnsCAS) && hasCAS:
		return strconv.AppendUint(append(out, " c"...), r.cas, 10)
	case r.status != statusOK: // the remaining flags describe an item, and the result has none
	case flag == 't' && q.has(returnsTTL):
		return strconv.AppendInt(append(out, " t"...), r.ttl, 10)
	case flag == 's' && (q.verb == verbGet || isStorage):
		return strconv.AppendInt(append(out, " s"...), int64(r.size), 10)
	case flag == 'f' && q.verb == verbGet:
		return strconv.AppendUint(append(out, " f"...), uint64(r.flags), 10)
	}

	return out
}

func (q *request) appendMetaDebug(out []byte, r *result) []byte {
	if r.status != statusOK {
		return appendLine(out, "EN")
	}
	out = append(append(out, "ME "...), q.words[0]...)
	out = strconv.AppendInt(append(out, " exp="...), r.ttl, 10)
	out = strconv.AppendUint(append(out, " cas="...), r.cas, 10)
	out = strconv.AppendInt(append(out, " size="...), int64(r.size), 10)
	return append(out, newline...)
}
