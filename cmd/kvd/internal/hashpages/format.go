package hashpages

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"math"
	"math/bits"
	"slices"
	"strconv"

	"github.com/cespare/xxhash/v2"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/ring"
)

// Field is one field of a hash.
type Field struct{ Name, Value []byte }

// Kind distinguishes the types. A set is stored as a hash whose values are empty, and a large
// sorted set as one whose values are scores. The elements of a list are the names of its fields,
// which have an order and may repeat.
type Kind uint8

// The kinds. The values are part of the format of an owner record.
const (
	HashKind Kind = iota
	SetKind
	SortedKind
	ListKind
)

var headers = [...][]byte{HashKind: frontend.HeadOf(frontend.HashType),
	SetKind: frontend.HeadOf(frontend.SetType), SortedKind: frontend.HeadOf(frontend.SortedSetType),
	ListKind: frontend.HeadOf(frontend.ListType)}

const headerBytes = 6

// KindOf returns the kind of a stored value, or HashKind if its header is not that of any Kind.
func KindOf(value []byte) Kind {
	for kind, header := range headers {
		if bytes.HasPrefix(value, header) {
			return Kind(kind)
		}
	}
	return HashKind
}

// cutHeader returns what follows the header of a stored value, if that has a Kind.
func cutHeader(value []byte) (content []byte, ok bool) {
	return bytes.CutPrefix(value, headers[KindOf(value)])
}

func uvarintBytes(n uint64) int64 { return int64(bits.Len64(n|1)+6) / 7 }

// itemBytes returns the size of a name or a value together with its length.
func itemBytes(size int) int64 { return uvarintBytes(uint64(size)) + int64(size) }

// singleBytes returns the size of fields in a single value, without the header.
func singleBytes(fields []Field) (size int64) {
	for _, f := range fields {
		size += itemBytes(len(f.Name)) + itemBytes(len(f.Value))
	}
	return size
}

// sortedBytes returns the size of a sorted set or a list as a single value. fieldBytes is the
// result of singleBytes, which counts a length of one byte for each score or empty value. The
// single value omits those bytes.
func sortedBytes(members, fieldBytes int64) int64 {
	return headerBytes + uvarintBytes(uint64(members)) + fieldBytes - members
}

// encodeSingle encodes a hash as a single value, with the fields in insertion order:
//
//	header of the kind | ( length uvarint | name | length uvarint | value )*
//
// A sorted set and a list have the formats of package collection instead.
func encodeSingle(kind Kind, fields []Field) []byte {
	switch kind {
	case SortedKind:
		return collection.EncodeSortedSet(membersOf(fields))
	case ListKind:
		return collection.EncodeList(ElementsOf(fields))
	}
	b := append(make([]byte, 0, headerBytes+singleBytes(fields)), headers[kind]...)
	for _, f := range fields {
		b = append(binary.AppendUvarint(b, uint64(len(f.Name))), f.Name...)
		b = append(binary.AppendUvarint(b, uint64(len(f.Value))), f.Value...)
	}
	return b
}

// decodeSingle decodes what follows the header.
func decodeSingle(b []byte) (fields []Field, err error) {
	for len(b) > 0 {
		var f Field
		var ok bool
		f.Name, b, ok = cutField(b)
		if !ok {
			return nil, ErrCorrupt
		}
		f.Value, b, ok = cutField(b)
		if !ok {
			return nil, ErrCorrupt
		}
		fields = append(fields, f)
	}
	return fields, nil
}

func cutField(b []byte) (field, rest []byte, ok bool) {
	size, n := binary.Uvarint(b)
	if n <= 0 || size > uint64(len(b)-n) {
		return nil, nil, false
	}
	end := n + int(size)
	return b[n:end:end], b[end:], true
}

// ID identifies a large hash in the keys of its parts.
type ID [16]byte

// newID returns a random ID.
func newID() (id ID) {
	_, _ = rand.Read(id[:]) // never fails
	return id
}

// root is the value of the user's key. All numbers are big-endian:
//
//	header of the kind | ff × 10 | format 01, or 02 with hasMarkers | ID | seed |
//	pages u32 | fields u64 | pageBytes u64 | totalBytes u64 | lastBlob u64 |
//	range tombstones, only in a sorted set; see tombstones.go |
//	ends, only in a list; see listformat.go
//
// The ten bytes ff are not a valid length in a single value. A version of kvd that has no pages
// therefore recognizes the type, but refuses to read or change the fields. The eviction of cache
// buckets also reads the ID from this format, to count the size of the pages.
type root struct {
	kind       Kind
	id         ID
	seed       [16]byte   // keeps clients from choosing names that fall into one page
	pages      uint32     // the number of pages
	fields     int64      // the number of fields
	pageBytes  int64      // of all entries in pages
	totalBytes int64      // of the fields if they were stored as a single value
	lastBlob   int64      // the number of the latest blob
	removed    tombstones // only in a sorted set
	ends       []byte     // only in a list: its encoded listEnds
	hasMarkers bool       // a staging is unfinished, or was interrupted; see staging.go
}

const (
	formatVersion  = 1
	markersVersion = 2
	rootBodyBytes  = 1 + 16 + 16 + 4 + 4*8
)

var rootMark = bytes.Repeat([]byte{0xff}, binary.MaxVarintLen64)

// IsRoot reports whether a stored value is the root of a large collection.
func IsRoot(value []byte) bool {
	content, ok := cutHeader(value)
	return ok && bytes.HasPrefix(content, rootMark)
}

func (r *root) encode() []byte {
	b := make([]byte, 0, headerBytes+len(rootMark)+rootBodyBytes+len(r.ends))
	b = append(append(b, headers[r.kind]...), rootMark...)
	version := byte(formatVersion)
	if r.hasMarkers {
		version = markersVersion
	}
	b = append(append(append(b, version), r.id[:]...), r.seed[:]...)
	b = binary.BigEndian.AppendUint32(b, r.pages)
	for _, n := range [...]int64{r.fields, r.pageBytes, r.totalBytes, r.lastBlob} {
		b = binary.BigEndian.AppendUint64(b, uint64(n))
	}
	if r.kind == SortedKind {
		b = r.removed.appendTo(b)
	}
	return append(b, r.ends...)
}

func decodeRoot(value []byte) (r root, err error) {
	if !IsRoot(value) {
		return root{}, ErrCorrupt
	}

	b := value[headerBytes+len(rootMark):]
	r.kind = KindOf(value)
	if len(b) < rootBodyBytes || (b[0] != formatVersion && b[0] != markersVersion) {
		return root{}, ErrCorrupt
	}
	switch rest := b[rootBodyBytes:]; {
	case r.kind == SortedKind:
		r.removed, err = decodeTombstones(rest)
	case r.kind == ListKind:
		r.ends = rest
	case len(rest) > 0:
		err = ErrCorrupt
	}
	if err != nil {
		return root{}, err
	}

	r.hasMarkers = b[0] == markersVersion
	r.id = ID(b[1:])
	r.seed = [16]byte(b[17:])
	r.pages = binary.BigEndian.Uint32(b[33:])
	for i, n := range [...]*int64{&r.fields, &r.pageBytes, &r.totalBytes, &r.lastBlob} {
		*n = int64(binary.BigEndian.Uint64(b[37+8*i:]))
		if *n < 0 || *n > math.MaxInt64/4 {
			return root{}, ErrCorrupt
		}
	}

	if r.kind == ListKind {
		hasValidElements := r.fields != 0 && r.fields <= min(r.totalBytes, maxListLen)
		if !hasValidElements || r.pages != 0 || r.pageBytes != 0 {
			return root{}, ErrCorrupt
		}
		return r, nil
	}

	// Every write leaves the number of pages in this range. Checking it bounds the number of splits
	// and merges that the next write makes. A sorted set shrinks gradually; see maxMergedPages.
	maxPages := maxPagesFor(r.pageBytes)
	if r.kind == SortedKind {
		maxPages = 1 << maxDepth
	}
	hasValidFields := r.fields != 0 && r.fields <= r.pageBytes
	hasValidPages := r.pages >= minPagesFor(r.pageBytes) && r.pages <= maxPages
	if !hasValidFields || !hasValidPages {
		return root{}, ErrCorrupt
	}
	return r, nil
}

// digest identifies a name or a value. Its first bits select the page of a name.
type digest [16]byte

func (r *root) digestOf(data []byte) digest {
	var buf [128]byte
	sum := sha256.Sum256(append(append(buf[:0], r.seed[:]...), data...))
	return digest(sum[:])
}

// owner is the owner record of a large hash:
//
//	01 for a hash, 02 for a set, 03 for a sorted set, 04 for a list |
//	keepUntil u64 big-endian | key of the root
//
// A version of kvd that lacks a kind does not recognize its roots. It cannot decode their owner
// records either, so its sweeper leaves their parts alone.
type owner struct {
	key []byte
	// keepUntil is the time, in ms since 1970, until which the sweeper leaves the parts alone even
	// though they have no root. It is 0 until the sweeper first finds that the root is gone. The
	// constant sweeping is a special value.
	keepUntil int64
	kind      Kind
}

// sweeping is the keepUntil of a hash whose parts the sweeper has begun to delete.
const sweeping = 1

func (o owner) encode() []byte {
	b := append(make([]byte, 0, 9+len(o.key)), 1+byte(o.kind))
	return append(binary.BigEndian.AppendUint64(b, uint64(o.keepUntil)), o.key...)
}

func decodeOwner(b []byte) (owner, error) {
	if len(b) <= 9 { // the key must not be empty
		return owner{}, ErrCorrupt
	}
	isKnownKind := b[0] != 0 && int(b[0]) <= len(headers)
	isTimeNegative := b[1] >= 0x80
	if !isKnownKind || isTimeNegative {
		return owner{}, ErrCorrupt
	}
	return owner{key: b[9:], keepUntil: int64(binary.BigEndian.Uint64(b[1:])),
		kind: Kind(b[0] - 1)}, nil
}

// maxInlineBytes is the size of the longest name or value that a page holds itself. Each longer one
// takes a write of its own. The limit is large enough that the largest single value of a cluster
// can be converted to pages with at most maxTxnWrites writes.
const maxInlineBytes = 1024

// item is a name or a value in a page:
//
//	length uvarint | data                           up to maxInlineBytes
//	length uvarint | blob number uvarint | digest   otherwise
type item struct {
	data []byte // the digest if blob is not 0
	size int
	blob int64 // the number of the blob with the data, or 0 if the data is inline
}

// entry is a field in a page.
type entry struct{ name, value item }

func (it *item) storedBytes() int64 {
	if it.blob == 0 {
		return itemBytes(it.size)
	}
	return uvarintBytes(uint64(it.size)) + uvarintBytes(uint64(it.blob)) + int64(len(it.data))
}

func (it *item) appendTo(b []byte) []byte {
	b = binary.AppendUvarint(b, uint64(it.size))
	if it.blob != 0 {
		b = binary.AppendUvarint(b, uint64(it.blob))
	}
	return append(b, it.data...)
}

func cutItem(b []byte) (it item, rest []byte, ok bool) {
	size, n := binary.Uvarint(b)
	if n <= 0 || size > math.MaxInt32 {
		return item{}, nil, false
	}

	it.size = int(size)
	b = b[n:]
	end := it.size
	if it.size > maxInlineBytes {
		blob, n := binary.Uvarint(b)
		if n <= 0 || blob == 0 || blob > math.MaxInt64 {
			return item{}, nil, false
		}
		it.blob = int64(blob)
		b = b[n:]
		end = len(digest{})
	}

	if end > len(b) {
		return item{}, nil, false
	}
	it.data = b[:end:end]
	return it, b[end:], true
}

const checksumBytes = 8

// checksumOf returns the checksum of a page. Besides the entries, it covers the seed of the hash
// and the number and the depth of the page, which is how many bits of a digest select it (see
// table.go). A page that belongs to another hash, or to the time before or after a split, thus
// cannot make a field appear absent.
func (r *root) checksumOf(number uint32, entries []byte) uint64 {
	var b [16 + 4 + 1 + 8]byte
	copy(b[:], r.seed[:])
	binary.BigEndian.PutUint32(b[16:], number)
	b[20] = byte(r.depthOf(number))
	binary.BigEndian.PutUint64(b[21:], xxhash.Sum64(entries))
	return xxhash.Sum64(b[:])
}

// encodePage encodes a page:
//
//	checksum u64 big-endian | tombstones.sequence uvarint, only in a sorted set |
//	( name item | value item )*
func (r *root) encodePage(number uint32, entries []entry) []byte {
	size := int64(checksumBytes)
	for i := range entries {
		size += entries[i].name.storedBytes() + entries[i].value.storedBytes()
	}
	b := make([]byte, checksumBytes, size+uvarintBytes(r.removed.sequence))
	if r.kind == SortedKind {
		b = binary.AppendUvarint(b, r.removed.sequence)
	}
	for i := range entries {
		b = entries[i].value.appendTo(entries[i].name.appendTo(b))
	}
	binary.BigEndian.PutUint64(b, r.checksumOf(number, b[checksumBytes:]))
	return b
}

// checkPage verifies the checksum of a page and returns the bytes after it. Those are the input of
// decodeEntries or, in a sorted set, of tombstones.decodeLive.
func (r *root) checkPage(number uint32, b []byte) ([]byte, error) {
	if len(b) < checksumBytes ||
		binary.BigEndian.Uint64(b) != r.checksumOf(number, b[checksumBytes:]) {
		return nil, ErrCorrupt
	}
	return b[checksumBytes:], nil
}

// decodeEntries appends the entries of a page to dst.
func decodeEntries(dst []entry, b []byte) ([]entry, error) {
	for len(b) > 0 {
		var e entry
		var ok bool
		e.name, b, ok = cutItem(b)
		if !ok {
			return nil, ErrCorrupt
		}
		e.value, b, ok = cutItem(b)
		if !ok {
			return nil, ErrCorrupt
		}
		dst = append(dst, e)
	}
	return dst, nil
}

// The key of an owner record is the companion of the root with the suffix "h" and the ID in
// hexadecimal. The key of a page or a blob adds a letter and a decimal number, so that the owner
// record sorts directly before the other parts.
const (
	companionMark = "\x00kvd\x00{"
	hashLetter    = 'h'
	pageLetter    = 'p'
	blobLetter    = 'v'
)

// bucketOf returns the bucket prefix of a stored key, including the slash.
func bucketOf(key []byte) []byte {
	end := bytes.IndexByte(key, '/') + 1
	return key[:end:end]
}

func ownerKey(rootKey []byte, id ID) []byte {
	var suffix [1 + 2*len(id)]byte
	suffix[0] = hashLetter
	hex.Encode(suffix[1:], id[:])
	return slices.Clip(ring.Companion(bucketOf(rootKey), rootKey, suffix[:]))
}

func partKey(ownerKey []byte, letter byte, number int64) []byte {
	key := append(append(make([]byte, 0, len(ownerKey)+12), ownerKey...), letter)
	return strconv.AppendInt(key, number, 10)
}

// blobKeys returns the keys of blobs, with room for one more key.
func (t *table) blobKeys(numbers []int64) [][]byte {
	keys := make([][]byte, len(numbers), len(numbers)+1)
	for i, number := range numbers {
		keys[i] = partKey(t.ownerKey, blobLetter, number)
	}
	return keys
}

// ParsePart decodes the key of a part. The suffix follows the key of the owner record, and is empty
// for that record.
func ParsePart(key []byte) (id ID, suffix []byte, ok bool) { return ring.ParseHashPart(key) }

// IsOwner reports whether a pair is the owner record of a hash.
func IsOwner(key, value []byte) bool { return RootKeyOf(key, value) != nil }

// RootKeyOf returns the key that an owner record names, or nil for another pair.
func RootKeyOf(key, value []byte) []byte {
	id, _, _ := ParsePart(key)
	if o, err := decodeOwner(value); err == nil && bytes.Equal(ownerKey(o.key, id), key) {
		return o.key
	}
	return nil
}

// WithoutDeadline returns an owner record with keepUntil reset to 0, as it was before a sweeper
// found its root gone. The value of any other pair is returned unchanged.
func WithoutDeadline(key, value []byte) []byte {
	if !IsPart(key) || !IsOwner(key, value) {
		return value
	}
	o, _ := decodeOwner(value)
	o.keepUntil = 0
	return o.encode()
}

// OwnerKeyOf returns the key of the owner record of a root, or nil for another pair.
func OwnerKeyOf(key, value []byte) []byte {
	if r, err := decodeRoot(value); err == nil {
		return ownerKey(key, r.id)
	}
	return nil
}

// NeedsNewFeatures reports whether a pair is a root or a part that version 1.2 cannot read; see
// ring.HasNewFeatures.
func NeedsNewFeatures(key, value []byte) bool {
	if IsPart(key) {
		return bytes.HasPrefix(value, []byte(stagedMark))
	}
	r, err := decodeRoot(value)
	return err == nil && (r.kind == ListKind || r.hasMarkers)
}

// IsPart reports whether key has exactly the form of the key of an owner record, a page or a blob.
// Listings omit such keys. No command rejects them, because older versions accepted every key, and
// because the random ID keeps clients from naming a part by accident.
func IsPart(key []byte) bool {
	_, _, ok := ParsePart(key)
	return ok
}
