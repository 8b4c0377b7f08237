package bench

import (
	"fmt"
	"math/bits"
)

// Limits of a key space. A key shorter than minKeyBytes has too few digits for a useful key count.
const (
	DefaultKeyBytes = 16
	minKeyBytes     = 8
	maxKeyBytes     = 64 << 10
)

// Each key that is loaded before a run begins a slot of 16 adjacent positions, its layers. The
// other layers hold keys that a run inserts, and one key that is never written. The layer is the
// last hexadecimal digit of a Number.
const (
	layerLoaded   = 0
	layerInserted = 1 // to layerMissing-1
	layerMissing  = 15
	layerCount    = 16
)

// Number is the position of a key in the key space: 16 * slot + layer. Numbers sort in the same
// order as their keys.
type Number uint64

// Slot is the index of the loaded key at or before n.
func (n Number) Slot() uint64 { return uint64(n) / layerCount }

func (n Number) layer() uint64 { return uint64(n) % layerCount }

// Keyspace maps indexes to keys and back. It is immutable and safe for concurrent use.
type Keyspace struct {
	keys   uint64
	bytes  int
	digits int
	order  Permutation
}

// NewKeyspace returns a key space with the given number of loaded keys, each keyBytes long. The
// seed determines the shuffled order.
func NewKeyspace(keys uint64, keyBytes int, seed uint64) (*Keyspace, error) {
	if keyBytes < minKeyBytes || keyBytes > maxKeyBytes {
		return nil, fmt.Errorf("key size %d is out of range: must be %d to %d bytes",
			keyBytes, minKeyBytes, maxKeyBytes)
	}
	digits := min(keyBytes, 16)
	maxKeys := uint64(1) << (4 * (digits - 1))
	if keys == 0 || keys > maxKeys {
		return nil, fmt.Errorf("key count %d is out of range: must be 1 to %d for %d-byte keys",
			keys, maxKeys, keyBytes)
	}
	return &Keyspace{keys, keyBytes, digits, NewPermutation(keys, seed)}, nil
}

// Loaded returns the Number of the i-th loaded key, in key order.
func (s *Keyspace) Loaded(i uint64) Number { return Number(i * layerCount) }

// Shuffled returns the Number of the loaded key at position i of the shuffled order.
func (s *Keyspace) Shuffled(i uint64) Number { return s.Loaded(s.order.At(i)) }

// Missing returns the Number of a key that no run writes, right after loaded key i.
func (s *Keyspace) Missing(i uint64) Number { return Number(i*layerCount + layerMissing) }

// inserted returns the Number of the j-th key beyond the loaded ones. They fall between the loaded
// keys in random order, as the hashed keys of YCSB do; after 14 times the loaded count they repeat.
func (s *Keyspace) inserted(j uint64) Number {
	layer := layerInserted + j/s.keys%(layerMissing-layerInserted)
	return Number(s.order.At(j%s.keys)*layerCount + layer)
}

// AppendKey appends the key of n to dst.
func (s *Keyspace) AppendKey(dst []byte, n Number) []byte {
	const hex = "0123456789abcdef"
	for shift := 4 * (s.digits - 1); shift >= 0; shift -= 4 {
		dst = append(dst, hex[n>>shift&15])
	}
	for i := s.digits; i < s.bytes; i++ {
		dst = append(dst, '.')
	}
	return dst
}

// Parse is the inverse of AppendKey. It returns false for a key outside this key space.
func (s *Keyspace) Parse(key []byte) (Number, bool) {
	if len(key) != s.bytes {
		return 0, false
	}
	var n Number
	for _, c := range key[:s.digits] {
		switch {
		case '0' <= c && c <= '9':
			n = n<<4 | Number(c-'0')
		case 'a' <= c && c <= 'f':
			n = n<<4 | Number(c-'a'+10)
		default:
			return 0, false
		}
	}
	return n, n.Slot() < s.keys
}

// Permutation is a pseudorandom bijection on [0, n) that needs no table. It permutes the range up
// to the next power of two, and repeats until the result is below n (cycle walking).
type Permutation struct {
	n, mask, seed uint64
	shift         uint
}

// NewPermutation returns the permutation of [0, n) for seed. n must be at least 1.
func NewPermutation(n, seed uint64) Permutation {
	width := uint(bits.Len64(n - 1))
	return Permutation{
		n: n, mask: 1<<width - 1, seed: mix(seed), shift: max(1, (width+1)/2),
	}
}

// At returns the image of i, which must be below n. It takes about 10 ns (BenchmarkPermutation).
func (p Permutation) At(i uint64) uint64 {
	for {
		// Multiplying by an odd number and XORing with a right shift are bijections under the mask.
		i = (i + p.seed) * 0x9e3779b97f4a7c15 & p.mask
		i ^= i >> p.shift
		i = (i + p.seed>>17) * 0xbf58476d1ce4e5b9 & p.mask
		i ^= i >> p.shift
		i = (i + p.seed>>31) * 0x94d049bb133111eb & p.mask
		i ^= i >> p.shift
		if i < p.n {
			return i
		}
	}
}

// mix spreads the bits of x over the word (the finaliser of SplitMix64, Steele et al. 2014).
func mix(x uint64) uint64 {
	x += 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	x = (x ^ x>>27) * 0x94d049bb133111eb
	return x ^ x>>31
}
