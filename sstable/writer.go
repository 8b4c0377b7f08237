package sstable

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
)

const (
	defaultBlockBytes       = 4096
	defaultFilterBitsPerKey = 10
	maxFilterBitsPerKey     = 40
	writeChunkBytes         = 256 << 10 // size of writes to the underlying writer
)

// The index holds one separator per block, uncompressed and always in memory. A separator is about
// as long as the prefix that the keys on both sides of it share. A block therefore ends at a
// separator longer than longPrefixBytes only if it would otherwise exceed blockPerSeparator times
// that separator. This also spreads the cost of the prefix that each block stores.
const (
	longPrefixBytes   = defaultBlockBytes / blockPerSeparator
	blockPerSeparator = 16
)

// WriterOptions configure a Writer. Num and UID are required. Other zero fields select the default.
type WriterOptions struct {
	Num, UID         uint64
	BlockBytes       int  // uncompressed target, default 4096; see Writer for larger blocks
	FilterBitsPerKey int  // default 10 (1% false positives); negative for no filter
	Compress         bool // compress the blocks that shrink by at least an eighth
	Zstd             bool // with Compress: use zstd instead of Snappy
	IsValueFile      bool // see Meta.IsValueFile
}

// Writer builds a table from entries in ascending order. It writes sequentially, in chunks of 256
// KiB. It holds one chunk, one block, the index, and 8 to 16 bytes per key for the filter in
// memory.
//
// A block exceeds BlockBytes if a single entry does, or if adjacent keys share more than 256 bytes.
// In that case it may grow to 16 times the shared length, which keeps the index small.
//
// The first error is permanent, and every later call returns it. A Writer is not safe for
// concurrent use. It can be reused after Reset.
type Writer struct {
	largeLength int        // size of a large or copied block that is not yet indexed, or 0
	source      *TableIter // during Copy, if its block can be reused

	w   io.Writer
	o   WriterOptions
	err error

	block   blockWriter
	spare   blockWriter // for splitBeforeRun
	index   indexBuilder
	hashes  []uint64 // of the distinct user keys
	offset  uint64   // of the next byte of the table
	out     []byte   // buffered bytes before offset, not yet written to w
	packer  compressor
	words   []uint64 // of the filter
	last    []byte   // user key added last: in block, or in lastBuf between blocks
	lastBuf []byte
	trailer uint64 // of last
	props   Properties
	expiry  expiryCollector
}

// NewWriter returns a Writer of a table to w.
func NewWriter(w io.Writer, o WriterOptions) *Writer {
	var t Writer
	t.Reset(w, o)
	return &t
}

// BufferBytes returns the memory that the Writer keeps for data blocks.
func (w *Writer) BufferBytes() int {
	return cap(w.out) + cap(w.packer.buffer) + cap(w.block.staged)
}

// Reset discards the Writer's state and starts a new table, reusing the buffers.
func (w *Writer) Reset(to io.Writer, o WriterOptions) {
	if o.BlockBytes <= 0 {
		o.BlockBytes = defaultBlockBytes
	}

	o.BlockBytes = min(o.BlockBytes, maxTargetBytes)
	if o.FilterBitsPerKey == 0 {
		o.FilterBitsPerKey = defaultFilterBitsPerKey
	}

	o.FilterBitsPerKey = min(o.FilterBitsPerKey, maxFilterBitsPerKey)
	w.w = to
	w.o = o
	w.err = nil
	w.block.reset()
	w.index.reset()
	w.hashes = w.hashes[:0]
	w.out = w.out[:0]
	w.offset = 0
	w.last = nil
	w.trailer = 0
	w.largeLength = 0
	w.expiry = w.expiry[:0]
	w.props = Properties{Meta: Meta{Num: o.Num, UID: o.UID, Raw: !o.Compress}}
	w.props.IsValueFile = o.IsValueFile
	w.packer.kind = blockSnappy

	if o.Compress && o.Zstd {
		w.packer.kind = blockZstd
		w.props.Zstd = true
	}
}

// Add appends an entry, which must come after the one before it in the order of Compare. It copies
// key and value.
func (w *Writer) Add(k Key, value []byte) error {
	if w.err != nil {
		return w.err
	}

	common := CommonPrefix(w.last, k.User)
	newKey := common != len(k.User) || common != len(w.last)
	if err := w.check(k, value, common, newKey); err != nil {
		w.err = err
		return err
	}
	if w.largeLength > 0 && w.finishBlock(k.User) != nil {
		return w.err
	}

	full := len(k.User) + len(value)
	if len(w.block.entries) > 0 &&
		w.block.sizeWith(k.Trailer, full, common) > int64(w.o.BlockBytes) {
		if w.makeRoom(k, full, common) != nil {
			return w.err
		}
	}

	p := &w.props
	seq := k.Seq()
	if p.Entries == 0 {
		p.Smallest = k.Clone()
		p.MinSeq = seq
		newKey = true
	}

	if !newKey {
		p.Shadowed++
	}

	if newKey && w.o.FilterBitsPerKey > 0 {
		// Double, because append's 25% growth allocates five times the final size.
		if len(w.hashes) == cap(w.hashes) {
			w.hashes = slices.Grow(w.hashes, len(w.hashes)+1)
		}
		w.hashes = append(w.hashes, Hash(k.User))
	}

	switch isFirst := len(w.block.entries) == 0; {
	case isFirst && len(value) >= largeBlockBytes:
		w.last = w.block.add(k, nil, common)
		w.largeLength = w.writeLargeBlock(value)
	case isFirst && w.source != nil:
		w.last = w.block.add(k, nil, common)
		w.largeLength = w.copyBlock()
	default:
		w.last = w.block.add(k, value, common)
	}

	w.trailer = k.Trailer
	p.Entries++
	p.RawBytes += uint64(full)
	p.MinSeq, p.MaxSeq = min(p.MinSeq, seq), max(p.MaxSeq, seq)

	switch k.Kind() {
	case KindDelete:
		p.Tombstones++
	case KindExpiring:
		w.expiry.add(value, full)
		p.ExpiringBytes += uint64(full)
	case KindReference:
		p.ReferencedBytes += uint64(ReferencedBytes(value))
	}
	return w.err
}

// makeRoom is called before adding an entry with which the block would exceed BlockBytes. It ends
// the block, unless the separator would be too long for a block of that size.
func (w *Writer) makeRoom(k Key, full, common int) error {
	separator := 0
	if len(w.last) > longPrefixBytes {
		separator = w.index.separatorBytes(w.last, k.User)
	}
	if separator <= longPrefixBytes {
		return w.finishBlock(k.User)
	}
	if common > longPrefixBytes && w.block.run > 0 && w.splitBeforeRun() != nil {
		return w.err
	}
	limit := max(w.o.BlockBytes, blockPerSeparator*separator)
	if w.block.sizeWith(k.Trailer, full, common) > int64(limit) {
		return w.finishBlock(k.User)
	}
	return nil
}

// splitBeforeRun ends the block before its last run of keys with a long common prefix, and starts
// the next block with that run. The separator there is short, and the new block stores the prefix
// once instead of with every key.
func (w *Writer) splitBeforeRun() error {
	w.block, w.spare = w.spare, w.block
	w.block.reset()
	w.last = nil
	i := 0
	for k, value := range w.spare.all {
		if i == w.spare.run && w.finishBlock(k.User) != nil {
			break
		}
		w.last = w.block.add(k, value, CommonPrefix(w.last, k.User))
		i++
	}
	return w.err
}

// AddReclaimable adds to Meta.Buried, the estimated bytes by which older versions in other tables
// exceed the entries of this table that shadow them. Compacting those tables together reclaims
// these bytes.
func (w *Writer) AddReclaimable(bytes uint64) { w.props.Buried += bytes }

// Clear sets Meta.Cleared, which records that all range tombstones up to seq have been applied to
// the table's entries.
func (w *Writer) Clear(seq Seq) { w.props.Cleared = seq }

// check rejects an entry that would violate the format. common is the length of the prefix shared
// with the previous user key, and newKey reports whether the two keys differ.
func (w *Writer) check(k Key, value []byte, common int, newKey bool) error {
	if len(k.User) > MaxKeyBytes || len(value) > MaxEntryBytes-len(k.User) {
		return fmt.Errorf("%w: key of %d and value of %d bytes",
			ErrTooLarge, len(k.User), len(value))
	}
	if !isValidEntry(k.Kind(), value) {
		return fmt.Errorf("add SSTable entry: unknown or malformed %v", k.Kind())
	}
	if w.props.Entries == 0 {
		return nil
	}

	ordered := k.Trailer < w.trailer
	if newKey {
		ordered = common == len(w.last) || (common < len(k.User) && w.last[common] < k.User[common])
	}
	if !ordered {
		return fmt.Errorf("%w: %v after %v", ErrOrder, k, Key{w.last, w.trailer})
	}
	return nil
}

// finishBlock ends the block; next is the user key that starts the next one, nil at the end.
func (w *Writer) finishBlock(next []byte) error {
	length := w.largeLength
	w.largeLength = 0
	if length == 0 {
		length = w.appendBlock()
	}
	if w.err != nil {
		return w.err
	}

	w.offset += uint64(length)
	w.props.DataBytes += uint64(length)
	w.props.Blocks++
	w.index.add(length, w.last, next)
	w.lastBuf = append(w.lastBuf[:0], w.last...)
	w.last = w.lastBuf
	w.block.reset()
	if len(w.out) >= writeChunkBytes {
		return w.flush()
	}
	return nil
}

// appendBlock appends the staged block to w.out, and returns its stored size.
func (w *Writer) appendBlock() int {
	start := len(w.out)
	w.out = w.block.append(w.out)
	payload := w.out[start:]
	w.props.BlockBytes += uint64(len(payload))

	kind := blockRaw
	if w.o.Compress {
		body := w.packer.body(payload)
		if w.packer.isWorthwhile(len(payload), len(body)) {
			w.out = w.packer.appendHeader(w.out[:start], len(payload), len(body))
			w.out = append(w.out, body...)
			kind = w.packer.kind
		}
	}

	w.out = append(w.out, kind)
	sum := checksum(w.out[start:], w.o.UID, w.offset)
	w.out = binary.LittleEndian.AppendUint32(w.out, uint32(sum))
	return len(w.out) - start
}

// flush writes w.out to the underlying writer.
func (w *Writer) flush() error {
	n, err := w.w.Write(w.out)
	if err == nil && n < len(w.out) {
		err = io.ErrShortWrite
	}
	if err != nil {
		w.err = fmt.Errorf("write SSTable %d: %w", w.o.Num, err)
		return w.err
	}
	w.out = w.out[:0]
	return nil
}

// EstimatedBytes estimates the size of the table if it were finished now. It ignores the
// compression of the current block.
func (w *Writer) EstimatedBytes() uint64 {
	lines, _ := filterShape(len(w.hashes), w.o.FilterBitsPerKey)
	pending := w.largeLength + w.block.size()
	return w.offset + uint64(pending+lines*lineBytes+w.index.bytes()+footerBytes) +
		uint64(len(w.props.Smallest.User)+len(w.last)+lineBytes)
}

// Finish writes what is left and returns the table's metadata, which shares no memory with the
// Writer. It neither syncs nor closes the underlying writer.
func (w *Writer) Finish() (Meta, error) {
	if w.err == nil && w.props.Entries == 0 {
		w.err = ErrEmpty
	}
	if w.err != nil {
		return Meta{}, w.err
	}
	if len(w.block.entries) > 0 && w.finishBlock(nil) != nil {
		return Meta{}, w.err
	}
	if w.index.tooLarge() {
		w.err = fmt.Errorf("%w: index over 4 GiB", ErrTooLarge)
		return Meta{}, w.err
	}

	w.props.Largest = Key{bytes.Clone(w.last), w.trailer}
	if w.props.Largest.User == nil {
		w.props.Largest.User = []byte{}
	}

	w.props.FilterKeys = w.props.Entries - w.props.Shadowed
	w.props.Expiry = w.expiry.summarize(w.props.RawBytes)
	f := footer{id: ID{w.o.Num, w.o.UID}}
	w.pad()
	start := len(w.out)
	w.out, f.probes = w.appendFilter(w.out)
	f.filter = w.endSection(start)
	start = len(w.out)
	w.out = w.index.append(w.out)
	f.index = w.endSection(start)
	start = len(w.out)
	w.out = appendProperties(w.out, &w.props)
	f.properties = w.endSection(start)
	f.fileBytes = w.offset + footerBytes
	w.out = appendFooter(w.out, f)

	if w.flush() != nil {
		return Meta{}, w.err
	}

	w.props.Bytes = f.fileBytes
	w.err = ErrClosed
	return w.props.Meta, nil
}

// pad appends zeros up to the next multiple of lineBytes.
func (w *Writer) pad() {
	for w.offset%lineBytes != 0 {
		w.out = append(w.out, 0)
		w.offset++
	}
}

// endSection ends the section whose bytes are out[start:].
func (w *Writer) endSection(start int) section {
	p := w.out[start:]
	s := section{offset: w.offset, length: uint64(len(p)), sum: checksum(p, w.o.UID, w.offset)}
	w.offset += s.length
	return s
}

// appendFilter appends the filter section.
func (w *Writer) appendFilter(p []byte) ([]byte, uint32) {
	lines, probes := filterShape(len(w.hashes), w.o.FilterBitsPerKey)
	if lines == 0 {
		return p, 0
	}
	n := lines * lineWords
	w.words = slices.Grow(w.words[:0], n)[:n]
	clear(w.words)
	f := buildFilter(w.words, probes, w.hashes)
	return appendFilter(slices.Grow(p, 8*n), f.words), probes
}
