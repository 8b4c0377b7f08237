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

// The index holds one separator per block: a short key between the last key of that block and the
// first key of the next. Separators are not compressed, and normally stay in memory. A separator is
// about as long as the prefix that the two keys share, so keys with long common prefixes could make
// the index as large as the data.
//
// If its separator would exceed longPrefixBytes, a block may therefore grow to blockPerSeparator
// times the length of that separator. Larger blocks have a second benefit. Each block stores the
// common prefix of its keys once, so fewer blocks store a long prefix fewer times.
const (
	longPrefixBytes   = defaultBlockBytes / blockPerSeparator
	blockPerSeparator = 16
)

// WriterOptions configure a Writer. Num and UID are required. Other zero fields select the default.
type WriterOptions struct {
	Num, UID         uint64 // file number and random identity; see Meta
	BlockBytes       int    // uncompressed target, default 4096; see Writer for larger blocks
	FilterBitsPerKey int    // default 10 (1% false positives); negative for no filter
	Compress         bool   // compress the blocks that shrink by at least an eighth
	Zstd             bool   // with Compress: use zstd instead of Snappy
	IsValueFile      bool   // see Meta.IsValueFile
	// SmallBlocks ends Snappy blocks at about 2 KiB, so that a lookup decodes less, as far as that
	// takes at most a tenth more space.
	SmallBlocks bool
}

// Writer builds an SSTable, an immutable sorted file, from entries in ascending order. The file is
// written in one pass, in this order (the package comment has the exact format):
//
//   - Data blocks. Add collects entries until they fill a block. The block is then encoded,
//     compressed and given a checksum. A lookup normally reads just one block.
//   - The Bloom filter, which tells a lookup that a key is absent; see bloom.go.
//   - The index, which tells a lookup in which block a key belongs; see index.go.
//   - The properties, such as the key range and the number of entries.
//   - The footer, which locates the previous three sections.
//
// Finish writes everything after the data blocks. The Writer writes in chunks of 256 KiB. It holds
// one chunk, one block, the index, and 8 to 16 bytes per key for the filter in memory.
//
// Entries normally wait in a buffer, Writer.block, until their block is full. Two kinds of entry
// bypass it, and are written at once as a block of their own, called a direct block: a very large
// value (large_block.go), and an entry whose compressed block is copied from another table
// (copy_block.go). Such an entry bypasses the buffer only if it is the first of a block. A very
// large value normally is, because it does not fit in the current block.
//
// A block exceeds BlockBytes if a single entry does, or if its separator in the index would exceed
// 256 bytes. In that case it may grow to 16 times the length of the separator, which keeps the
// index small; see longPrefixBytes.
//
// The first error is permanent, and every later call returns it. A Writer is not safe for
// concurrent use. It can be reused after Reset.
type Writer struct {
	// These two fields serve only direct blocks; see above. Like any block, a direct block enters
	// the index only when the next key is known, because its separator depends on that key.
	directBlockBytes int        // stored size of a direct block that is not yet indexed, or 0
	source           *TableIter // during Copy (copy_block.go), the iterator whose block it copies

	dst     io.Writer
	options WriterOptions
	err     error

	block       blockWriter // the entries of the current block
	spare       blockWriter // for splitBeforeRun
	sizer       blockSizer
	index       indexBuilder
	hashes      []uint64 // of the distinct user keys, from which Finish builds the filter
	offset      uint64   // in the file, of the current block or section
	out         []byte   // encoded bytes that have not yet been written to dst
	compressor  compressor
	filterWords []uint64 // memory for the filter
	lastKey     []byte   // user key added last; in block, or in lastKeyBuf between blocks
	lastKeyBuf  []byte
	lastTrailer uint64 // sequence number and kind of the entry added last; see Key
	props       Properties
	expiry      expiryCollector // how many bytes expire when, for Properties.Expiry; see expiry.go
}

// NewWriter starts a table. The caller remains responsible for syncing and closing w.
func NewWriter(w io.Writer, o WriterOptions) *Writer {
	var t Writer
	t.Reset(w, o)
	return &t
}

// BufferBytes returns the memory that the Writer keeps for data blocks.
func (w *Writer) BufferBytes() int {
	return cap(w.out) + cap(w.compressor.buffer) + cap(w.block.staged)
}

// Reset discards the Writer's state and starts a new table, reusing the buffers.
func (w *Writer) Reset(to io.Writer, o WriterOptions) {
	if o.BlockBytes <= 0 {
		o.BlockBytes = defaultBlockBytes
	}
	o.BlockBytes = min(o.BlockBytes, maxTargetBytes)
	o.SmallBlocks = o.SmallBlocks && o.Compress && !o.Zstd
	if o.FilterBitsPerKey == 0 {
		o.FilterBitsPerKey = defaultFilterBitsPerKey
	}
	o.FilterBitsPerKey = min(o.FilterBitsPerKey, maxFilterBitsPerKey)

	w.dst = to
	w.options = o
	w.err = nil
	w.block.reset()
	w.sizer = blockSizer{}
	w.index.reset()
	w.hashes = w.hashes[:0]
	w.out = w.out[:0]
	w.offset = 0
	w.lastKey = nil
	w.lastTrailer = 0
	w.directBlockBytes = 0
	w.expiry = w.expiry[:0]

	w.props = Properties{Meta: Meta{Num: o.Num, UID: o.UID, Raw: !o.Compress}}
	w.props.IsValueFile = o.IsValueFile
	w.compressor.kind = blockSnappy
	if o.Compress && o.Zstd {
		w.compressor.kind = blockZstd
		w.props.Zstd = true
	}
}

// Add appends an entry, which must come after the one before it in the order of Compare. It copies
// key and value.
func (w *Writer) Add(k Key, value []byte) error {
	if w.err != nil {
		return w.err
	}

	// An entry either has a new user key, or is an older version of the previous one.
	shared := CommonPrefix(w.lastKey, k.User)
	isNewKey := shared != len(k.User) || shared != len(w.lastKey)
	if err := w.check(k, value, shared, isNewKey); err != nil {
		w.err = err
		return err
	}

	// End the current block if it has already been written, or if this entry does not fit.
	if w.directBlockBytes > 0 {
		if err := w.finishBlock(k.User); err != nil {
			return err
		}
	}
	entryBytes := len(k.User) + len(value)
	if len(w.block.entries) > 0 && w.isBlockFull(k, entryBytes, shared) {
		if err := w.finishOrExtendBlock(k, entryBytes, shared); err != nil {
			return err
		}
	}

	props := &w.props
	seq := k.Seq()
	if props.Entries == 0 {
		props.Smallest = k.Clone()
		props.MinSeq = seq
		isNewKey = true // even the empty key, which equals the initial lastKey
	}

	// The size of the filter depends on the number of keys, so Finish builds it from the hashes.
	if isNewKey && w.options.FilterBitsPerKey > 0 {
		// Double the capacity, because append's 25% growth allocates five times the final size.
		if len(w.hashes) == cap(w.hashes) {
			w.hashes = slices.Grow(w.hashes, len(w.hashes)+1)
		}
		w.hashes = append(w.hashes, Hash(k.User))
	}

	// Add the entry to the block. If the block is written directly, w.block gets only the key,
	// which the index needs. A failure of that write is left in w.err.
	switch startsBlock := len(w.block.entries) == 0; {
	case startsBlock && len(value) >= largeBlockBytes:
		w.lastKey = w.block.add(k, nil, shared)
		w.directBlockBytes = w.writeLargeBlock(value)
	case startsBlock && w.source != nil:
		w.lastKey = w.block.add(k, nil, shared)
		w.directBlockBytes = w.copyBlock()
	default:
		w.lastKey = w.block.add(k, value, shared)
	}
	w.lastTrailer = k.Trailer

	props.Entries++
	props.RawBytes += uint64(entryBytes)
	props.MinSeq = min(props.MinSeq, seq)
	props.MaxSeq = max(props.MaxSeq, seq)
	if !isNewKey {
		props.Shadowed++
	}
	switch k.Kind() {
	case KindDelete:
		props.Tombstones++
	case KindExpiring:
		w.expiry.add(value, entryBytes)
		props.ExpiringBytes += uint64(entryBytes)
	case KindReference: // the value is in a separate value file; see reference.go
		props.ReferencedBytes += uint64(ReferencedBytes(value))
	}
	return w.err
}

// isBlockFull reports whether an entry should begin a new block.
func (w *Writer) isBlockFull(k Key, entryBytes, shared int) bool {
	size := w.block.sizeWith(k.Trailer, entryBytes, shared)
	if size > smallBlockBytes && w.sizer.wantsSmall() && len(w.block.entries) >= 2 &&
		w.block.size() >= smallBlockBytes {
		return true
	}
	return size > int64(w.options.BlockBytes)
}

// finishOrExtendBlock is called before adding an entry to a block that is full. It ends the block,
// unless the separator would be too long for a block of that size; see longPrefixBytes. shared is
// the length of the prefix that k shares with the previous key.
func (w *Writer) finishOrExtendBlock(k Key, entryBytes, shared int) error {
	// A separator is never longer than the key before it, so a short key needs no measuring.
	separatorBytes := 0
	if len(w.lastKey) > longPrefixBytes {
		separatorBytes = w.index.separatorBytes(w.lastKey, k.User)
	}
	if separatorBytes <= longPrefixBytes {
		return w.finishBlock(k.User)
	}

	// If k continues a run of keys with a long common prefix, and that run began within this block,
	// then its beginning is a better place to end the block. runStart is the index, within the
	// block, of the run's first entry. It is 0 if the run begins with the block, which then cannot
	// be split before it.
	if shared > longPrefixBytes && w.block.runStart > 0 {
		if err := w.splitBeforeRun(); err != nil {
			return err
		}
	}

	extendedBytes := max(w.options.BlockBytes, blockPerSeparator*separatorBytes)
	if w.block.sizeWith(k.Trailer, entryBytes, shared) > int64(extendedBytes) {
		return w.finishBlock(k.User)
	}
	return nil
}

// splitBeforeRun ends the block before its last run of keys with a long common prefix, and starts
// the next block with that run. The separator there is short, and the new block stores the prefix
// once instead of with every key.
func (w *Writer) splitBeforeRun() error {
	// Entries cannot be removed from a block, so all of them are added again to an empty one.
	w.block, w.spare = w.spare, w.block
	w.block.reset()
	w.lastKey = nil

	i := 0
	for k, value := range w.spare.all {
		if i == w.spare.runStart {
			if err := w.finishBlock(k.User); err != nil {
				return err
			}
		}
		w.lastKey = w.block.add(k, value, CommonPrefix(w.lastKey, k.User))
		i++
	}
	return w.err
}

// AddReclaimable adds to the estimate of the space that a compaction would reclaim by merging this
// table with older ones. For example, if an entry of 100 bytes overwrites one of 1,000 bytes in an
// older table, 900 bytes are reclaimable. The total is stored in the table as Meta.Reclaimable, and
// guides the choice of compactions.
func (w *Writer) AddReclaimable(bytes uint64) { w.props.Reclaimable += bytes }

// Clear records that the table is clear of range-deleted entries: the caller has applied all range
// tombstones up to seq, and adds no entry that they delete. It only sets the property Meta.Cleared.
// To discard the Writer's state, use Reset.
func (w *Writer) Clear(seq Seq) { w.props.Cleared = seq }

// check rejects an entry that would violate the format. shared is the length of the prefix shared
// with the previous user key, and isNewKey reports whether the two keys differ.
func (w *Writer) check(k Key, value []byte, shared int, isNewKey bool) error {
	if len(k.User) > MaxKeyBytes || len(value) > maxEntryBytes-len(k.User) {
		return fmt.Errorf("%w: key of %d and value of %d bytes",
			errTooLarge, len(k.User), len(value))
	}
	if !isValidEntry(k.Kind(), value) {
		return fmt.Errorf("add SSTable entry: unknown or malformed %v", k.Kind())
	}
	if w.props.Entries == 0 {
		return nil
	}

	// The versions of a key must go from newest to oldest. A new key is greater than the previous
	// one if it extends that key, or if the first byte in which they differ is greater.
	isOrdered := k.Trailer < w.lastTrailer
	if isNewKey {
		extendsLast := shared == len(w.lastKey)
		isOrdered = extendsLast || (shared < len(k.User) && w.lastKey[shared] < k.User[shared])
	}
	if !isOrdered {
		return fmt.Errorf("%w: %v after %v", errOrder, k, Key{w.lastKey, w.lastTrailer})
	}
	return nil
}

// finishBlock encodes the current block, unless it was written directly, and adds it to the index.
// next is the user key that starts the next block, or nil at the end of the table.
func (w *Writer) finishBlock(next []byte) error {
	length := w.directBlockBytes
	w.directBlockBytes = 0
	if length == 0 {
		length = w.appendBlock()
	}
	if w.err != nil {
		return w.err
	}

	w.offset += uint64(length)
	w.props.DataBytes += uint64(length)
	w.props.Blocks++
	w.index.add(length, w.lastKey, next)

	// The next key is compared with lastKey, which points into memory that the next block reuses.
	w.lastKeyBuf = append(w.lastKeyBuf[:0], w.lastKey...)
	w.lastKey = w.lastKeyBuf
	w.block.reset()

	if len(w.out) >= writeChunkBytes {
		return w.flush()
	}
	return nil
}

// appendBlock appends the current block to w.out, and returns its stored size. A stored block is
// the encoded entries (the payload), followed by a byte for the type of compression and a checksum.
func (w *Writer) appendBlock() int {
	start := len(w.out)
	w.out = w.block.append(w.out)
	payload := w.out[start:]
	w.props.BlockBytes += uint64(len(payload))
	if w.options.SmallBlocks {
		w.sizer.observe(&w.compressor, &w.block, payload)
	}

	// The compressed form overwrites the payload if it is sufficiently smaller.
	kind := blockRaw
	if w.options.Compress {
		body := w.compressor.body(payload)
		if w.compressor.isWorthwhile(len(payload), len(body)) {
			w.out = w.compressor.appendHeader(w.out[:start], len(payload), len(body))
			w.out = append(w.out, body...)
			kind = w.compressor.kind
		}
	}

	w.out = append(w.out, kind)
	sum := checksum(w.out[start:], w.options.UID, w.offset)
	w.out = binary.LittleEndian.AppendUint32(w.out, uint32(sum))
	return len(w.out) - start
}

// flush writes w.out to the underlying writer.
func (w *Writer) flush() error {
	n, err := w.dst.Write(w.out)
	if err == nil && n < len(w.out) {
		err = io.ErrShortWrite
	}
	if err != nil {
		w.err = fmt.Errorf("write SSTable %d: %w", w.options.Num, err)
		return w.err
	}
	w.out = w.out[:0]
	return nil
}

// EstimatedBytes estimates the size of the table if it were finished now. It ignores the
// compression of the current block.
func (w *Writer) EstimatedBytes() uint64 {
	lines, _ := filterShape(len(w.hashes), w.options.FilterBitsPerKey)
	currentBlock := w.directBlockBytes + w.block.size()
	sections := lines*lineBytes + w.index.bytes() + footerBytes
	// The properties hold the first and the last key, and up to a line of padding precedes the
	// filter.
	keysAndPadding := len(w.props.Smallest.User) + len(w.lastKey) + lineBytes
	return w.offset + uint64(currentBlock+sections) + uint64(keysAndPadding)
}

// Finish writes what is left and returns the table's metadata, which shares no memory with the
// Writer. It neither syncs nor closes the underlying writer.
func (w *Writer) Finish() (Meta, error) {
	if w.err == nil && w.props.Entries == 0 {
		w.err = errEmpty
	}
	if w.err != nil {
		return Meta{}, w.err
	}

	if len(w.block.entries) > 0 {
		if err := w.finishBlock(nil); err != nil {
			return Meta{}, err
		}
	}
	if w.index.tooLarge() {
		w.err = fmt.Errorf("%w: index over 4 GiB", errTooLarge)
		return Meta{}, w.err
	}

	w.props.Largest = Key{bytes.Clone(w.lastKey), w.lastTrailer}
	if w.props.Largest.User == nil {
		w.props.Largest.User = []byte{} // as a bound of a key range, nil would mean unbounded
	}
	// FilterKeys is the number of distinct user keys, whether or not the table has a filter.
	w.props.FilterKeys = w.props.Entries - w.props.Shadowed
	w.props.Expiry = w.expiry.summarize(w.props.RawBytes)

	// Append the three sections, and then the footer that locates them.
	foot := footer{id: ID{w.options.Num, w.options.UID}}
	w.pad()
	start := len(w.out)
	w.out, foot.probes = w.appendFilter(w.out)
	foot.filter = w.endSection(start)

	start = len(w.out)
	w.out = w.index.append(w.out)
	foot.index = w.endSection(start)

	start = len(w.out)
	w.out = appendProperties(w.out, &w.props)
	foot.properties = w.endSection(start)

	foot.fileBytes = w.offset + footerBytes
	w.out = appendFooter(w.out, foot)
	if err := w.flush(); err != nil {
		return Meta{}, err
	}

	w.props.Bytes = foot.fileBytes
	w.err = errClosed
	return w.props.Meta, nil
}

// pad appends zeros up to the next multiple of lineBytes, at which the filter must start.
func (w *Writer) pad() {
	for w.offset%lineBytes != 0 {
		w.out = append(w.out, 0)
		w.offset++
	}
}

// endSection ends the section whose bytes are out[start:], and returns its location and checksum.
func (w *Writer) endSection(start int) section {
	p := w.out[start:]
	sum := checksum(p, w.options.UID, w.offset)
	s := section{offset: w.offset, length: uint64(len(p)), sum: sum}
	w.offset += s.length
	return s
}

// appendFilter builds the filter and appends it to p. It also returns the number of probes, which
// is 0 if the table has no filter.
func (w *Writer) appendFilter(p []byte) ([]byte, uint32) {
	lines, probes := filterShape(len(w.hashes), w.options.FilterBitsPerKey)
	if lines == 0 {
		return p, 0
	}

	n := lines * lineWords
	w.filterWords = slices.Grow(w.filterWords[:0], n)[:n]
	clear(w.filterWords)
	f := buildFilter(w.filterWords, probes, w.hashes)
	return appendFilter(slices.Grow(p, 8*n), f.words), probes
}
