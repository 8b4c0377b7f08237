package bench

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
)

// ValueHeaderBytes is the size of a value's header: key number, version and checksum. Shorter
// values cannot be verified.
const ValueHeaderBytes = 20

// pieceBytes is the maximum size of the pieces that make up a HalfRandom body. A piece is random
// bytes followed by a copy of them, so it compresses to half, as in db_bench. In longer pieces,
// a compressor that has started to skip incompressible input would miss the copy.
const pieceBytes = 100

// poolPieces is the number of pieces in the pool. Each body is a run of consecutive pieces. The
// pool is large enough that values in one SSTable block rarely share a piece, and small enough to
// stay in the CPU cache.
const poolPieces = 5000

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// ValueFormat selects the body of a value. Both formats compress to about half with Snappy. A
// pointer to it is a command-line flag.
type ValueFormat int

// The formats of a body.
const (
	HalfRandom ValueFormat = iota // random bytes and copies of them, which decompress very fast
	JSON                          // one JSON document
)

var formatNames = [...]string{HalfRandom: "half-random", JSON: "json"}

func (f ValueFormat) String() string { return formatNames[f] }

// Type names the flag's argument in a help text.
func (f ValueFormat) Type() string { return "format" }

// Set selects the format with the given name.
func (f *ValueFormat) Set(name string) error {
	i := slices.Index(formatNames[:], name)
	if i < 0 {
		return errors.New("must be half-random or json")
	}
	*f = ValueFormat(i)
	return nil
}

// Values generates values. It is immutable and safe for concurrent use.
type Values struct {
	bytes  int
	pool   []byte
	starts uint64 // number of positions in pool at which a body can start
	stride int    // distance between those positions
}

// NewValues returns a generator for values of the given format and size.
func NewValues(format ValueFormat, valueBytes int, seed uint64) *Values {
	v := &Values{bytes: valueBytes}
	body := v.bodyBytes()
	r := rand.New(rand.NewPCG(seed, 0x76616c756573))
	if format == JSON {
		pool, documents := jsonPool(r, body)
		v.pool, v.starts, v.stride = pool, uint64(documents), body
		return v
	}

	pieces := max((body+pieceBytes-1)/pieceBytes, 1) // of equal length
	v.starts, v.stride = poolPieces, max(body/pieces, 2)&^1
	for len(v.pool) < poolPieces*v.stride+valueBytes {
		start := len(v.pool)
		for range v.stride / 2 {
			v.pool = append(v.pool, byte(r.Uint32()))
		}
		v.pool = append(v.pool, v.pool[start:]...)
	}
	return v
}

// bodyBytes returns the size of a value without its header.
func (v *Values) bodyBytes() int {
	if v.bytes < ValueHeaderBytes {
		return v.bytes
	}
	return v.bytes - ValueHeaderBytes
}

// Append appends the value of key n at the given version. Values shorter than ValueHeaderBytes
// have a body only and cannot be checked.
func (v *Values) Append(dst []byte, n Number, version uint64) []byte {
	start := len(dst)
	if v.bytes >= ValueHeaderBytes {
		dst = binary.BigEndian.AppendUint64(dst, uint64(n))
		dst = binary.BigEndian.AppendUint64(dst, version)
		dst = append(dst, 0, 0, 0, 0)
	}
	at := int(mix(uint64(n)^mix(version))%v.starts) * v.stride
	dst = append(dst, v.pool[at:at+v.bodyBytes()]...)
	if v.bytes >= ValueHeaderBytes {
		value := dst[start:]
		binary.BigEndian.PutUint32(value[16:], valueSum(value))
	}
	return dst
}

// CheckValue returns the version in value. It returns a *ValueError if value is corrupt or does not
// belong to key n.
func CheckValue(n Number, value []byte) (version uint64, err error) {
	if len(value) < ValueHeaderBytes {
		return 0, &ValueError{n, fmt.Sprintf("corrupt: only %d bytes long", len(value))}
	}
	if want, got := binary.BigEndian.Uint32(value[16:]), valueSum(value); want != got {
		return 0, &ValueError{n, fmt.Sprintf("corrupt: checksum %08x, computed %08x", want, got)}
	}
	if owner := binary.BigEndian.Uint64(value); owner != uint64(n) {
		return 0, &ValueError{n, fmt.Sprintf("belongs to another key: %016x", owner)}
	}
	return binary.BigEndian.Uint64(value[8:]), nil
}

// ValueError reports a read that failed verification.
type ValueError struct {
	Number Number
	Reason string
}

func (e *ValueError) Error() string {
	return fmt.Sprintf("value of key %016x: %s", uint64(e.Number), e.Reason)
}

// valueSum is the checksum over all bytes but the checksum's own.
func valueSum(value []byte) uint32 {
	return crc32.Update(crc32.Checksum(value[:16], castagnoli), castagnoli, value[20:])
}
