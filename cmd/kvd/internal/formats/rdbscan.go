package formats

import (
	"bufio"
	"context"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"regexp"
	"strconv"

	"github.com/hdt3213/rdb/crc64jones"

	"kvd/lsm"
)

// rdbScanner splits an RDB file into records, and verifies its structure and its checksum. The
// library that decodes the records does neither: it ignores the checksum, accepts some truncated
// files, and allocates whatever a length claims. It is therefore given one verified record at a
// time.
//
// The first error is kept in err, and makes all later reads return zeros.
type rdbScanner struct {
	in       *bufio.Reader
	crc      hash.Hash64
	offset   int64
	err      error
	version  int
	isValkey bool

	isKeeping bool   // append the bytes that are read to kept
	kept      []byte // the encoded key and value of the current record
	size      uint64 // the memory that the current record needs when it is decoded
}

// rdbRecord is one key of an RDB file.
type rdbRecord struct {
	db        uint64
	hasExpiry bool
	expires   int64  // in ms since 1970
	kind      string // the type of the value, as shown to the user
	code      byte   // the type and encoding of the value
	// key and value are still encoded, and valid until the next record is read. Either is nil if it
	// is too large. value is also nil for a type that is not imported.
	key, value []byte
}

const (
	rdbString = "string"
	rdbHash   = "hash"

	maxRDBVersion    = 14 // Redis 8.8
	valkeyRDBVersion = 80 // Valkey 9
	rdbHeaderBytes   = 9
	// maxRDBRecordBytes limits the memory for one hash, which is decoded as a whole.
	maxRDBRecordBytes = 1 << 30
	rdbStringOverhead = 64
	// maxLZFRatio follows from the longest back reference, which encodes 264 bytes in 3.
	maxLZFRatio = 88
)

// The opcodes, which share the first byte of a record with the type codes.
const (
	rdbSlotImport = 243 // only in Valkey
	rdbSlotInfo   = 244
	rdbFunction   = 245
	rdbModuleAux  = 247
	rdbIdle       = 248
	rdbFrequency  = 249
	rdbAux        = 250
	rdbResize     = 251
	rdbExpiresMs  = 252
	rdbExpires    = 253
	rdbSelect     = 254
	rdbEnd        = 255
)

// rdbTypes describes the value of each type code; see rdbScanner.skip for the layouts.
var rdbTypes = map[byte]struct{ kind, layout string }{
	0: {rdbString, "s"},
	4: {rdbHash, "*ss"}, 13: {rdbHash, "s"}, 16: {rdbHash, "s"},
	9: {"hash of Redis 2.4", "s"}, // the library misreads long values in this encoding
	1: {"list", "*s"}, 10: {"list", "s"}, 14: {"list", "*s"}, 18: {"list", "*ns"},
	2: {"set", "*s"}, 11: {"set", "s"}, 20: {"set", "s"},
	3: {"sorted set", "*sf"}, 5: {"sorted set", "*s8"}, 12: {"sorted set", "s"},
	17: {"sorted set", "s"},
	7:  {"module value", "nm"},
	// Entries; counters and IDs; consumer groups, with pending entries and consumers.
	15: {"stream", "*ss nnn *snnPC"},
	19: {"stream", "*ss nnnnnnnn *snnnPC"},
	21: {"stream", "*ss nnnnnnnn *snnnPD"},
	// The same, with the producers of idempotent entries, and then with rejected entries.
	26: {"stream", "*ss nnnnnnnn *snnnPD nn *s*snn nn"},
	27: {"stream", "*ss nnnnnnnn *snnnPD*88 nn *s*snn nn"},
	22: {rdbExpiringFields, "*nss"}, 23: {rdbExpiringFields, "s"},
	24: {rdbExpiringFields, "8*nss"}, 25: {rdbExpiringFields, "8s"},
}

const rdbExpiringFields = "hash with field TTLs"

// rdbMetadata has the layouts of the opcodes that an import ignores.
var rdbMetadata = map[byte]string{rdbSlotInfo: "nnn", rdbModuleAux: "nm", rdbIdle: "n",
	rdbFrequency: "1", rdbAux: "ss", rdbResize: "nn"}

var rdbHeader = regexp.MustCompile(`^(?:REDIS(0\d{3})|VALKEY(0\d{2}))`)

// scanRDB calls fn for each key, and returns the number of function libraries. If fn is nil, it
// only verifies the file, in constant memory.
func scanRDB(ctx context.Context, in *bufio.Reader, fn func(r *rdbRecord) error) (
	functions int64, err error) {
	s := rdbScanner{in: in, crc: crc64jones.New()}
	s.readHeader()
	var r rdbRecord
	for s.err == nil {
		switch code := s.fixed(1)[0]; {
		case s.err != nil:
		case code == rdbEnd:
			s.readTrailer()
			return functions, s.err
		case code == rdbSelect:
			r.db = s.length()
		case code == rdbExpiresMs:
			r.hasExpiry, r.expires = true, int64(binary.LittleEndian.Uint64(s.fixed(8)))
		case code == rdbExpires:
			r.hasExpiry, r.expires = true, int64(binary.LittleEndian.Uint32(s.fixed(4)))*1000
		case code == rdbFunction:
			s.skip("s")
			functions++
		case code == rdbSlotImport && s.isValkey:
			s.skip("s*nn")
		case rdbMetadata[code] != "":
			s.skip(rdbMetadata[code])
		default:
			if s.readRecord(&r, code, fn != nil); s.err == nil && fn != nil {
				s.err = fn(&r)
			}
			r = rdbRecord{db: r.db}
		}
		if s.err == nil {
			s.err = ctx.Err()
		}
	}
	return functions, s.err
}

func (s *rdbScanner) fail(format string, args ...any) {
	if s.err == nil {
		s.err = &rdbError{fmt.Sprintf(format, args...), s.offset}
	}
}

// rdbError reports a corrupt or truncated file.
type rdbError struct {
	reason string
	offset int64
}

func (e *rdbError) Error() string { return fmt.Sprintf("%s (at byte %d)", e.reason, e.offset) }

func (s *rdbScanner) readHeader() {
	m := rdbHeader.FindSubmatch(s.fixed(rdbHeaderBytes))
	if m == nil {
		s.fail("it does not begin with an RDB header")
		return
	}
	s.isValkey = m[2] != nil
	s.version, _ = strconv.Atoi(string(m[1]) + string(m[2])) // they are digits
	if s.isValkey && s.version != valkeyRDBVersion || !s.isValkey && s.version > maxRDBVersion {
		s.err = fmt.Errorf("RDB version %d is not supported; kvd reads versions up to %d, and "+
			"version %d of Valkey", s.version, maxRDBVersion, valkeyRDBVersion)
	}
}

func (s *rdbScanner) readTrailer() {
	if s.version >= 5 {
		want := s.crc.Sum64()
		// A server with "rdbchecksum no" writes 0.
		if got := binary.LittleEndian.Uint64(s.fixed(8)); got != want && got != 0 {
			s.fail("the checksum does not match the content")
		}
	}
	// "redis-cli --rdb -" leaves the end marker of the replication stream, 40 hex digits.
	const markerBytes = 40
	rest, err := s.in.Peek(markerBytes + 1)
	_, notHex := hex.DecodeString(string(rest))
	switch {
	case s.err != nil:
	case err != nil && !errors.Is(err, io.EOF):
		s.err = err
	case len(rest) > 0 && (len(rest) != markerBytes || notHex != nil):
		s.fail("more data follows the end of the dump, as in an append-only file")
	}
}

func (s *rdbScanner) readRecord(r *rdbRecord, code byte, keep bool) {
	t, ok := rdbTypes[code]
	if !ok {
		s.fail("a record has the type %d, which is invalid or newer than kvd", code)
		return
	}
	if s.isValkey && code == 22 { // Valkey and Redis define this type differently
		t.layout = "*ss8"
	}
	r.code, r.kind = code, t.kind
	s.kept, s.size, s.isKeeping = s.kept[:0], 0, keep
	if s.skip("s"); s.isKeeping {
		r.key = s.kept
	}
	s.isKeeping = s.isKeeping && (r.kind == rdbString || r.kind == rdbHash)
	if s.skip(t.layout); s.isKeeping {
		r.value = s.kept[len(r.key):]
	}
	s.isKeeping = false
}

// skip reads the elements that layout lists:
//
//	1, 8   that many bytes
//	n      a length
//	s      a string
//	f      a floating-point number as text
//	m      the fields of a module value
//	P      the pending entries of a consumer group
//	C, D   the consumers of a group, without and with the time of their last activity
//	*      a count, and that many repetitions of the layout up to the next space
func (s *rdbScanner) skip(layout string) {
	for i := 0; i < len(layout) && s.err == nil; i++ {
		switch c := layout[i]; c {
		case '1', '8':
			s.discard(uint64(c - '0'))
		case 'n':
			s.length()
		case 's':
			s.skipString()
		case 'f':
			if n := s.fixed(1)[0]; n < 253 { // the others are NaN and the infinities
				s.discard(uint64(n))
			}
		case 'm':
			s.skipModuleFields()
		case 'P':
			s.skip("*888n")
		case 'C':
			s.skip("*s8*88")
		case 'D':
			s.skip("*s88*88")
		case '*':
			start := i + 1
			for i < len(layout) && layout[i] != ' ' {
				i++
			}
			for n := s.length(); n > 0 && s.err == nil; n-- {
				s.skip(layout[start:i])
			}
		}
	}
}

func (s *rdbScanner) skipModuleFields() {
	layouts := [...]string{1: "n", 2: "n", 3: "1111", 4: "8", 5: "s"}
	for code := s.length(); code != 0; code = s.length() {
		if code >= uint64(len(layouts)) {
			s.fail("a module value has the unknown field type %d", code)
			return
		}
		s.skip(layouts[code])
	}
}

func (s *rdbScanner) skipString() {
	const lzf = 3 // the smaller encodings are integers of 1, 2 and 4 bytes
	n, isEncoded := s.lengthOrEncoding()
	size := n
	switch {
	case !isEncoded:
	case n < lzf:
		n = 1 << n
	case n == lzf:
		if n, size = s.length(), s.length(); n == 0 || size/maxLZFRatio > n {
			s.fail("a compressed string of %d bytes claims to expand to %d", n, size)
		}
	default:
		s.fail("a string has the unknown encoding %d", n)
	}
	size = max(n, size)
	if s.size += size + rdbStringOverhead; size > lsm.MaxValueBytes || s.size > maxRDBRecordBytes {
		s.isKeeping = false
	}
	s.discard(n)
}

func (s *rdbScanner) length() uint64 {
	n, isEncoded := s.lengthOrEncoding()
	if isEncoded {
		s.fail("a length is invalid")
		return 0
	}
	return n
}

func (s *rdbScanner) lengthOrEncoding() (n uint64, isEncoded bool) {
	switch first := s.fixed(1)[0]; {
	case first < 0x40:
		return uint64(first), false
	case first < 0x80:
		return uint64(first&0x3f)<<8 | uint64(s.fixed(1)[0]), false
	case first == 0x80:
		return uint64(binary.BigEndian.Uint32(s.fixed(4))), false
	case first == 0x81:
		return binary.BigEndian.Uint64(s.fixed(8)), false
	case first >= 0xc0:
		return uint64(first & 0x3f), true
	}
	s.fail("a length is invalid")
	return 0, false
}

func (s *rdbScanner) discard(n uint64) {
	for n > 0 && s.err == nil {
		part := min(n, uint64(s.in.Size()))
		s.fixed(int(part))
		n -= part
	}
}

// fixed reads n bytes, which must fit in the reader's buffer. They are valid until the next read.
func (s *rdbScanner) fixed(n int) []byte {
	if s.err != nil {
		return make([]byte, n)
	}
	b, err := s.in.Peek(n)
	s.offset += int64(len(b))
	if err != nil {
		if errors.Is(err, io.EOF) {
			s.fail("the file ends before the end of the dump")
		} else {
			s.err = err
		}
		return make([]byte, n)
	}
	_, _ = s.in.Discard(n) // the bytes are buffered
	_, _ = s.crc.Write(b)  // never fails
	if s.isKeeping {
		s.kept = append(s.kept, b...)
	}
	return b
}
