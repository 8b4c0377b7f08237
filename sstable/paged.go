package sstable

import (
	"errors"
	"slices"
	"sync"
	"sync/atomic"
)

// A paged Reader does not keep its filter and index in memory. It reads them in pages of a few KiB,
// which the Cache keeps in preference to data blocks.
//
// The file has only one checksum for each of the two sections, so a page cannot be verified on its
// own. The first use of a section therefore reads and verifies all of it, and then computes and
// keeps the checksum and the position of each page. That takes about a hundredth of the memory of
// the section.
//
// The index has a separator for each block, a short key that marks the block's end; see index.go.
// The Cache holds a filter page as it is stored, but an index page in a more compact encoding,
// which appendIndexPage produces and decodePage reads (index_page.go). A readMode says whether a
// lookup may wait for the disk; see diskread.go.
//
// A slot records where a block or a page is in the Cache; see Reader.slot in cache.go. Each page
// has its own slot, in pagedSections.slots. A slot for each data block would take too much memory,
// so for those all paged Readers share one array of the Cache, in which a hash selects the slot.

const (
	filterPageBytes = 4 << 10
	// An index page ends after indexPageBlocks blocks, or indexPageKeyBytes of separators.
	indexPageBlocks, indexPageKeyBytes = 128, 8 << 10
)

// pagedSections is the state of a paged Reader.
type pagedSections struct {
	foot footer
	// Both are nil until their first use. Iterators, and so compactions, do not need the filter.
	directory  atomic.Pointer[directory]
	filterSums atomic.Pointer[[]uint32]
	building   sync.Mutex // held while either is built; also guards Reader.pinnedBytes

	slots     []atomic.Uint32 // cache locations of the filter pages and then the index pages
	hitStreak atomic.Int32    // consecutive lookups that found their key, up to skipFilterStreak
}

// skipFilterStreak is the number of consecutive successful lookups after which a paged filter is
// skipped, until a key is not found. A filter saves nothing for keys that exist, and its page may
// cost a disk read. This is an adaptive form of RocksDB's optimize_filters_for_hits.
const skipFilterStreak = 8

// initPaged makes r a paged Reader.
func (r *Reader) initPaged(foot footer) {
	r.paged = &pagedSections{foot: foot}
	r.slots = r.cache.sharedSlots()
	maxIndexPages := r.blocks/indexPageBlocks + int(foot.index.length/indexPageKeyBytes) + 1
	r.paged.slots = make([]atomic.Uint32, r.filterPages()+maxIndexPages)
	r.pinnedBytes = 4 * int64(len(r.paged.slots))
}

// directory is the top-level index, which locates and verifies the index pages. It is immutable.
type directory struct {
	// top has the same type as the index of a table, but its entries describe index pages instead
	// of blocks. Each has the last separator of the page, and the file offset of its first block.
	top index
	// indexPages has an entry for each page, and a sentinel at the end, whose firstBlock is the
	// number of blocks in the table. Page i thus ends where entry i+1 begins.
	indexPages []indexPage
}

// indexPage records where a page of the index starts, and its checksum.
type indexPage struct {
	firstBlock uint32
	keysStart  uint32 // in the separators of the whole index
	sum        uint32
}

// pageOf returns the index page of a block.
func (d *directory) pageOf(block int) int {
	next, _ := slices.BinarySearchFunc(d.indexPages, block+1,
		func(p indexPage, block int) int { return int(p.firstBlock) - block })
	return next - 1
}

// extents returns the location of an index page, counted from the start of the index. The stored
// index has three columns: block lengths, separator ends and separators. A page has a part of each.
func (d *directory) extents(page int) [3]section {
	from, to := d.indexPages[page], d.indexPages[page+1]
	// The first two columns have 4 bytes per block. column is the size of each in bytes, and first
	// and length locate the page within them.
	column := 4 * uint64(d.indexPages[len(d.indexPages)-1].firstBlock)
	start := uint64(indexHeaderBytes + len(d.top.prefix))
	first := 4 * uint64(from.firstBlock)
	length := 4 * uint64(to.firstBlock-from.firstBlock)
	return [3]section{
		{offset: start + first, length: length},
		{offset: start + column + first, length: length},
		{offset: start + 2*column + uint64(from.keysStart),
			length: uint64(to.keysStart - from.keysStart)},
	}
}

// maxBuilders limits how many whole sections the Readers of one Cache read at a time for their
// first use, and thus the memory that this takes. A file without the method TryReadAt, for which
// Reader.try is nil, may be remote. Such files have their own limit, so that an unavailable object
// store cannot block the reads of local files.
const maxBuilders = 2

// buildOnce returns the value of p. If there is none, it calls build, which returns the value and
// its size in memory, and stores the value in p. Building waits for the disk, so a mode that must
// not wait gets ErrNotCached instead. After an error, the next call tries again.
func buildOnce[T any](r *Reader, p *atomic.Pointer[T], mode readMode,
	build func(readMode) (*T, int, error)) (*T, error) {
	if v := p.Load(); v != nil {
		return v, nil
	}
	if mode == readNever || mode.onlyStarts() {
		return nil, ErrNotCached
	}

	r.paged.building.Lock()
	defer r.paged.building.Unlock()

	if v := p.Load(); v != nil {
		return v, nil
	}

	builders := r.cache.builders // a semaphore
	if r.try == nil {
		builders = r.cache.remoteBuilders
	}

	builders <- struct{}{}
	v, size, err := build(mode)
	<-builders
	r.pinnedBytes += int64(size)
	r.cache.pinned.Add(int64(size))
	p.Store(v)
	return v, err
}

// directory returns the top-level index, and builds it on first use.
func (r *Reader) directory(mode readMode) (*directory, error) {
	return buildOnce(r, &r.paged.directory, mode, r.buildDirectory)
}

// buildFilterSums reads and verifies the whole filter, and returns the checksum of each page.
func (r *Reader) buildFilterSums(readMode) (*[]uint32, int, error) {
	p, err := r.readSection(nil, r.paged.foot.filter, "filter")
	if err != nil {
		return nil, 0, err
	}
	var sums []uint32
	for page := range slices.Chunk(p, filterPageBytes) {
		sums = append(sums, pageSum(page))
	}
	return &sums, 4 * len(sums), nil
}

func (r *Reader) filterPages() int {
	return int((r.paged.foot.filter.length + filterPageBytes - 1) / filterPageBytes)
}

// buildDirectory reads the whole index. It also offers the pages to the Cache, because each would
// take three reads later.
func (r *Reader) buildDirectory(mode readMode) (*directory, int, error) {
	x, p, err := r.readIndex(nil, r.paged.foot)
	if err != nil {
		return nil, 0, err
	}

	d := new(directory)
	d.divide(&x)
	var page []byte
	var compact block
	preloads := mode != readNoFill
	for i := range d.top.blocks() {
		page = page[:0]
		for _, e := range d.extents(i) {
			page = append(page, p[e.offset:e.end()]...)
		}
		d.indexPages[i].sum = pageSum(page)
		if preloads {
			q := r.indexRequest(d, i)
			compact.data = appendIndexPage(compact.data[:0], page, q.blocks, q.keysStart)
			preloads = r.cache.preload(r, q.number, &compact)
		}
	}

	return d, d.top.memoryBytes() + 12*len(d.indexPages), nil // an indexPage takes 12 bytes
}

func pageSum(page []byte) uint32 { return uint32(checksum(page, 0, 0)) }

// divide chooses the page boundaries for x, the index of the whole table, and fills d except for
// the checksums. x.ends[i] is the offset at which the separator of block i ends.
func (d *directory) divide(x *index) {
	top := &d.top
	page := indexPage{}
	top.prefix = x.prefix
	top.offsets = []uint64{0}
	d.indexPages = []indexPage{page}

	for i, end := range x.ends {
		next := uint32(i + 1)
		isFull := next-page.firstBlock >= indexPageBlocks || end-page.keysStart >= indexPageKeyBytes
		if !isFull && i+1 < x.blocks() {
			continue
		}

		// Block i ends a page. Start the next one, and copy the separator of block i to top: its
		// bytes after the common prefix (suffix), and the first eight of those as a number (head).
		page = indexPage{firstBlock: next, keysStart: end}
		d.indexPages = append(d.indexPages, page)
		top.keys = append(top.keys, x.suffix(i)...)
		top.ends = append(top.ends, uint32(len(top.keys)))
		top.heads = append(top.heads, x.heads[i])
		top.offsets = append(top.offsets, x.offsets[next])
	}
}

// pageRequest describes a page of the filter or the index.
type pageRequest struct {
	number  int // in the Cache, where the filter pages and then the index pages follow the blocks
	name    string
	start   uint64     // of its section
	extents [3]section // within that section; unused ones are empty
	sum     uint32

	// Only for an index page.
	blocks    int
	keysStart uint32
}

// usePage calls use with a verified page, which is valid only during the call.
func (r *Reader) usePage(q *pageRequest, mode readMode, use func(page []byte)) error {
	cell := r.cache.readers.Enter()
	b := r.cached(q.number)
	if b != nil {
		b.markReferenced()
		use(b.data)
	}
	cell.Exit()
	// Enter and Exit delimit an RCU read section, which protects a cached page; see [Cache]. Such
	// sections must be short, so a missing page is read from the file outside of it.
	if b != nil {
		return nil
	}
	if mode == readNever {
		return ErrNotCached
	}

	s := r.cache.scratch.Get().(*scratch)
	defer r.release(s)

	s.stored = resize(s.stored, int(q.extents[0].length+q.extents[1].length+q.extents[2].length))
	if err := r.readExtents(q, s.stored, mode); err != nil {
		return err
	}
	if pageSum(s.stored) != q.sum {
		return r.corrupt(q.start+q.extents[0].offset, q.name+" checksum mismatch")
	}

	s.block.data = s.stored
	if q.blocks > 0 {
		s.plain = appendIndexPage(s.plain[:0], s.stored, q.blocks, q.keysStart)
		s.block.data = s.plain
	}
	if mode != readNoFill {
		r.cache.insert(r, q.number, &s.block)
	}
	use(s.block.data)
	return nil
}

// readExtents fills p with the extents of a page. It starts all reads before it waits for any. The
// mode readStart fails unless the data is in the operating system's page cache. Its errors are not
// examined, because the second loop repeats each failed read, and reports a real error.
func (r *Reader) readExtents(q *pageRequest, p []byte, mode readMode) error {
	var missing [len(q.extents)][]byte
	for i, e := range q.extents {
		if e.length > 0 && r.readBlock(p[:e.length], int64(q.start+e.offset), readStart) != nil {
			missing[i] = p[:e.length]
		}
		p = p[e.length:]
	}

	for i, e := range q.extents {
		if missing[i] == nil {
			continue
		}
		if err := r.readBlock(missing[i], int64(q.start+e.offset), mode); err != nil {
			return err
		}
	}
	return nil
}

// CheckFilter is like MayContain, but also consults a paged filter, for which it may read the file.
func (r *Reader) CheckFilter(hash uint64) (matches bool, _ error) {
	if r.paged == nil {
		return r.filter.mayContain(hash), nil
	}
	return r.filterMatches(hash, readWait)
}

// filterMatches is filter.mayContain for a paged table.
func (r *Reader) filterMatches(hash uint64, mode readMode) (matches bool, _ error) {
	foot := &r.paged.foot
	if foot.filter.length == 0 {
		return true, nil
	}

	sums, err := buildOnce(r, &r.paged.filterSums, mode, r.buildFilterSums)
	if err != nil {
		return false, err
	}

	at := lineOf(hash, foot.filter.length/lineBytes) * lineBytes
	page := at / filterPageBytes
	q := pageRequest{number: r.blocks + int(page), name: "filter",
		start: foot.filter.offset, sum: (*sums)[page]}
	q.extents[0].offset = page * filterPageBytes
	q.extents[0].length = min(filterPageBytes, foot.filter.length-page*filterPageBytes)
	err = r.usePage(&q, mode, func(p []byte) {
		matches = lineMayContain(p[at%filterPageBytes:][:lineBytes], foot.probes, hash)
	})
	return matches, err
}

// indexRequest describes an index page for usePage. In the Cache, it follows the filter pages.
func (r *Reader) indexRequest(d *directory, page int) pageRequest {
	about := d.indexPages[page]
	return pageRequest{number: r.blocks + r.filterPages() + page, name: "index",
		start: r.paged.foot.index.offset, extents: d.extents(page), sum: about.sum,
		blocks: int(d.indexPages[page+1].firstBlock - about.firstBlock), keysStart: about.keysStart}
}

// loadIndexPage reads an index page into x. If user is not empty, x covers only the blocks that may
// contain that key.
func (r *Reader) loadIndexPage(d *directory, page int, user []byte, mode readMode, x *index) error {
	q := r.indexRequest(d, page)
	return r.usePage(&q, mode, func(p []byte) { d.decodePage(x, page, p, user) })
}

// getPaged is Reader.get (reader.go) for a paged table. at is the highest sequence number that the
// lookup may see, and limit is the size of the largest value to return.
func (r *Reader) getPaged(dst, user []byte, hash uint64, at Seq, mode readMode, limit int) (
	val []byte, kind Kind, seq Seq, ok bool, err error,
) {
	skipsFilter := r.paged.hitStreak.Load() >= skipFilterStreak
	matches := true
	if !skipsFilter {
		matches, err = r.filterMatches(hash, mode)
	}
	if matches {
		dst, kind, seq, ok, err = r.searchPages(dst, user, at, mode, limit)
	}
	if skipsFilter {
		err = r.unlessExcluded(err, hash, mode)
	}
	r.paged.noteResult(ok, err)
	return dst, kind, seq, ok, err
}

// unlessExcluded returns the error of a search that may have skipped the filter. A corrupt block
// must not fail the lookup of a key that the filter excludes.
func (r *Reader) unlessExcluded(err error, hash uint64, mode readMode) error {
	if err != nil && !errors.Is(err, ErrNotCached) {
		if matches, filterErr := r.filterMatches(hash, mode); !matches {
			return filterErr
		}
	}
	return err
}

// noteResult updates hitStreak. In a steady state, lookups do not write to that shared counter.
func (p *pagedSections) noteResult(ok bool, err error) {
	switch streak := p.hitStreak.Load(); {
	case ok && streak < skipFilterStreak:
		p.hitStreak.Store(streak + 1)
	case !ok && err == nil && streak > 0:
		p.hitStreak.Store(0)
	}
}

// searchPages is search for a paged table.
func (r *Reader) searchPages(dst, user []byte, at Seq, mode readMode, limit int) (
	val []byte, kind Kind, seq Seq, ok bool, err error,
) {
	d, err := r.directory(mode)
	if err != nil {
		return dst, 0, 0, false, err
	}

	x := r.cache.indexPages.Get().(*index)
	defer r.cache.indexPages.Put(x)

	for page := d.top.find(user); page < d.top.blocks(); page++ {
		if err = r.loadIndexPage(d, page, user, mode, x); err != nil {
			break
		}
		dst, kind, seq, ok, err = r.search(x, dst, user, at, mode, limit)
		// The versions of a key continue on the next page only if it is the page's last separator.
		if ok || err != nil || !d.top.isSeparator(page, user) {
			break
		}
	}
	return dst, kind, seq, ok, err
}

// enterPage loads the index page whose number the function find returns, and makes it the
// iterator's current page, it.x. It reports whether the page could be read. The table must be
// paged.
func (it *TableIter) enterPage(find func(d *directory) int) bool {
	it.valid = false
	if it.err != nil {
		return false
	}

	mode := readWait
	if it.options.NoFill {
		mode = readNoFill
	}

	var d *directory
	d, it.err = it.r.directory(mode)
	if it.err != nil {
		return false
	}

	page := min(find(d), d.top.blocks()-1)
	if it.x.has(int(d.indexPages[page].firstBlock)) {
		return true
	}

	// Release the current data block, and discard the window, the range of blocks that the iterator
	// has buffered (table_iter.go).
	it.unpin()
	it.windowFrom = 0
	it.windowTo = 0
	it.x = &it.page
	it.err = it.r.loadIndexPage(d, page, nil, mode, it.x)
	return it.err == nil
}

// locate makes it.x cover block i, which exists.
func (it *TableIter) locate(i int) bool {
	return it.x.has(i) || it.enterPage(func(d *directory) int { return d.pageOf(i) })
}

// locateOffset makes it.x cover the block at a file offset.
func (it *TableIter) locateOffset(offset uint64) bool {
	return it.r.paged == nil ||
		it.enterPage(func(d *directory) int { return d.top.blockAt(offset) })
}

// findBlock is index.find for the whole table. It returns -1 after an error.
func (it *TableIter) findBlock(user []byte) int {
	if it.r.paged != nil && !it.enterPage(func(d *directory) int { return d.top.find(user) }) {
		return -1
	}
	return it.x.first + it.x.find(user)
}
