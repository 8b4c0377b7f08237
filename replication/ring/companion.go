package ring

import (
	"bytes"
	"strconv"
	"sync"
)

// companionMark precedes the hash tag of a companion key. It is part of the stored data.
const companionMark = "\x00kvd\x00{"

// Companion returns a companion key: a key for auxiliary data that is in the same partition as key,
// whether or not key has a hash tag:
//
//	bucketPrefix + "\x00kvd\x00{N}" + suffix
//
// N is the smallest decimal number that puts the result in that partition. A transaction can
// therefore change key together with its companions, such as the pages of a large Redis hash.
//
// bucketPrefix must be a prefix of key. The result depends on key only through its partition, so
// suffix must identify the key to which the companion belongs. If bucketPrefix has no '/', a '/' in
// suffix changes the bucket.
func Companion(bucketPrefix, key, suffix []byte) []byte {
	part := PartitionOf(key)
	out := make([]byte, 0, len(bucketPrefix)+len(companionMark)+8+len(suffix))
	build := func(n uint32) []byte {
		b := append(append(out, bucketPrefix...), companionMark...)
		return append(append(strconv.AppendUint(b, uint64(n), 10), '}'), suffix...)
	}
	switch {
	case bytes.IndexByte(bucketPrefix, '{') < 0: // N is the hash tag
		return build(companionNumbers()[part])
	case len(Tag(bucketPrefix)) < len(bucketPrefix): // the tag in the prefix selects the partition
		return build(0)
	}

	// The prefix has a brace that opens no valid tag of its own. More than N is then hashed, so the
	// table of numbers does not apply, and N must be searched for.
	for n := uint32(0); ; n++ {
		out = build(n)
		if PartitionOf(out) == part {
			return out
		}
		out = out[:0]
	}
}

// IsCompanion reports whether key has the form that [Companion] returns.
func IsCompanion(key []byte) bool { return bytes.Contains(key, []byte(companionMark)) }

// companionNumbers returns the smallest number for each partition whose decimal form hashes to it.
var companionNumbers = sync.OnceValue(func() *[Partitions]uint32 {
	var numbers [Partitions]uint32
	var isFound [Partitions]bool
	var digits []byte
	for n, missing := uint32(0), Partitions; missing > 0; n++ {
		digits = strconv.AppendUint(digits[:0], uint64(n), 10)
		if p := PartitionOf(digits); !isFound[p] {
			numbers[p] = n
			isFound[p] = true
			missing--
		}
	}
	return &numbers
})
