package sstable

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
)

// Lost describes an unreadable range of a table.
type Lost struct {
	Offset, Bytes int64
	// Every lost entry has a user key in [From, To]. A nil bound is unbounded.
	From, To []byte
	Reason   string
}

// Salvager makes one forward pass over a corrupt table and returns the entries of every valid data
// block. It returns only data that was written to this table, and reports unreadable ranges to a
// callback.
//
// A corrupt filter or properties section loses no data. If the index is corrupt, the blocks are
// found by scanning: each block encodes its length (see salvage_scan.go), and its checksum confirms
// its offset. If the footer is corrupt, the UID that seeds the checksums comes from the caller, or
// from the footer's UID field if that is intact.
//
// A Salvager holds the index, a window of the file and one block in memory. It is not safe for
// concurrent use.
type Salvager struct {
	window
	lookahead window  // for peek, which must not move the main window
	r         *Reader // decodes blocks with the ID and stamp (see guessStamp); no index or filter
	lost      func(Lost)

	// What is known about the table.
	index    *index // nil if the index is corrupt
	dataEnd  int64  // end of the blocks, plus up to 63 bytes of padding; 0 if unknown
	entries  uint64 // original number of entries; 0 if unknown
	from, to []byte // user key bounds of the table; nil if unknown
	meta     Meta
	known    bool           // meta holds more than Num and UID
	harmless []CorruptError // see Harmless

	// The progress through the file.
	next     int    // next block, when using the index
	at       int64  // next offset, when scanning
	scanWork int64  // cost of the scan so far; see scanBytes
	found    uint64 // entries in the valid blocks so far
	gap      *Lost  // unreadable range since the last valid block
	finished bool

	// The current block and entry.
	scratch scratch
	block   *block
	entry   int
	key     []byte
	trailer uint64
	value   []byte
	started bool      // a valid block has been found, so key and trailer are set
	order   [2][]byte // for the keys that ordered compares

	gaps          int  // number of gaps reported
	footerTrusted bool // the footer is valid, or it led to a valid index
	hasFilter     bool
	err           error
}

// NewSalvager returns a Salvager for table id in the first size bytes of f. The argument known is
// the table's metadata from another source, or nil. If it is nil, id.UID may be 0, and the UID in
// the footer is then used. Next calls the function lost for each unreadable range, before returning
// the entry that follows it. That function may retain the slices.
//
// NewSalvager returns a *CorruptError if nothing can be read, because f contains another table or
// the UID cannot be determined.
func NewSalvager(f io.ReaderAt, size int64, id ID, known *Meta, lost func(Lost)) (
	*Salvager, error,
) {
	s := &Salvager{lost: lost,
		window:    window{f: f, size: size, num: id.Num, step: windowBytes},
		lookahead: window{f: f, size: size, num: id.Num, step: lookaheadBytes}}
	s.r = &Reader{f: f, id: id, cache: NewCache(0)}
	if known != nil {
		s.setMeta(*known)
	}
	if err := s.readMetadata(known); err != nil {
		return nil, err
	}
	return s, nil
}

// setMeta records the table's metadata.
func (s *Salvager) setMeta(m Meta) {
	s.meta = m
	s.known = true
	s.entries = m.Entries
	s.from = m.Smallest.User
	s.to = m.Largest.User
}

// Meta returns the table's metadata. If ok is false, at most Num, UID and Ingested are known.
func (s *Salvager) Meta() (m Meta, ok bool) {
	m = s.meta
	m.Num = s.r.id.Num
	m.UID = s.r.id.UID
	m.Ingested = s.r.stamp.seq != 0
	return m, s.known
}

// Found returns the number of entries in the valid blocks that Next has reached so far.
func (s *Salvager) Found() uint64 { return s.found }

// Harmless returns the corruption found in parts that are not needed to read the entries.
func (s *Salvager) Harmless() []CorruptError { return s.harmless }

func (s *Salvager) noteHarmless(offset int64, reason string) {
	s.harmless = append(s.harmless, CorruptError{s.r.id.Num, offset, reason})
}

// readMetadata reads the valid parts of the footer and of the sections to which it refers.
func (s *Salvager) readMetadata(known *Meta) error {
	id := &s.r.id
	end := s.size
	s.r.stamp = stampOf(*id, 0)
	if known != nil && known.Ingested {
		s.r.stamp = stampOf(*id, known.MinSeq)
	}
	if known != nil && int64(known.Bytes) < end && known.Bytes >= footerBytes {
		s.noteHarmless(int64(known.Bytes), "trailing bytes after the end of the SSTable")
		end = int64(known.Bytes)
	}
	if end < footerBytes {
		return s.withoutFooter("the file is too short to contain a footer")
	}

	p, err := s.view(end-footerBytes, footerBytes)
	if err != nil {
		return err
	}

	foot, reason := decodeFooter(p, uint64(end))
	switch {
	case reason == "" && id.UID == 0:
		*id = foot.id
	case reason == "" && foot.id != *id:
		return &CorruptError{id.Num, end - footerBytes, fmt.Sprintf("file contains SSTable %d "+
			"with UID %016x, expected UID %016x", foot.id.Num, foot.id.UID, id.UID)}
	case reason != "":
		foot = guessFooter(p, end)
		if id.UID == 0 {
			id.UID = foot.id.UID // the checksums will show whether it is intact
		}
		if err := s.withoutFooter(reason); err != nil {
			return err
		}
	}

	s.footerTrusted = reason == ""
	if s.footerTrusted {
		s.r.stamp = stampOf(*id, foot.seq)
	} else if known == nil {
		if err := s.guessStamp(foot); err != nil {
			return err
		}
	}
	return s.readSections(foot, end)
}

// guessStamp determines the stamp of a table with an invalid footer. The stamp is the sequence
// number of an ingested table, on which the seed of its checksums depends; see stamp.go. guessStamp
// uses the number in the footer if the checksum of a section confirms it. Otherwise it assumes that
// the table was not ingested.
func (s *Salvager) guessStamp(foot footer) error {
	s.r.stamp = stampOf(s.r.id, 0)
	if foot.seq == 0 || foot.seq > SeqMax {
		return nil
	}

	guess := stampOf(s.r.id, foot.seq)
	for _, sec := range [...]section{foot.properties, foot.index} {
		p := make([]byte, sec.length)
		err := readFull(s.f, p, s.r.id.Num, int64(sec.offset))
		if _, short := errors.AsType[*CorruptError](err); err != nil && !short {
			return err
		}
		if err == nil && checksum(p, guess.seed, sec.offset) == sec.sum {
			s.r.stamp = guess
			break
		}
	}
	return nil
}

// withoutFooter records that the footer is corrupt. It returns an error if the UID is unknown.
func (s *Salvager) withoutFooter(reason string) error {
	if s.r.id.UID == 0 {
		return &CorruptError{s.r.id.Num, max(s.size-footerBytes, 0), reason +
			"; the UID of the SSTable cannot be determined"}
	}
	s.noteHarmless(max(s.size-footerBytes, 0), "footer: "+reason)
	return nil
}

// guessFooter decodes an invalid footer, whose layout is in the package comment. It keeps only
// sections that lie within the file, and these must still match their own checksums.
func guessFooter(p []byte, end int64) (f footer) {
	le := binary.LittleEndian
	f.id = ID{UID: le.Uint64(p), Num: le.Uint64(p[8:])}
	f.seq = Seq(le.Uint64(p[104:]))
	for i, s := range [...]*section{&f.filter, &f.index, &f.properties} {
		q := p[16+24*i:]
		*s = section{le.Uint64(q), le.Uint64(q[8:]), le.Uint64(q[16:])}
		if s.length > uint64(end) || s.offset > uint64(end)-s.length {
			*s = section{}
		}
	}
	return f
}

// readSections reads whichever of the filter, index and properties are valid.
func (s *Salvager) readSections(foot footer, end int64) error {
	if foot.properties.length <= maxPropertiesBytes {
		p, err := s.readSection(foot.properties, "properties")
		if err != nil {
			return err
		}
		if props, reason := decodeProperties(p); p != nil && reason == "" {
			if !s.known {
				s.r.stamp.apply(&props.Meta)
				s.setMeta(props.Meta)
			}
			s.dataEnd = int64(props.DataBytes)
		}
	}

	p, err := s.readSection(foot.index, "index")
	if err != nil {
		return err
	}

	if p != nil {
		if x, reason := decodeIndex(p); reason == "" {
			s.index = &x
			s.footerTrusted = true
			s.dataEnd = int64(x.offsets[x.blocks()])
		} else {
			s.noteHarmless(int64(foot.index.offset), reason)
		}
	}

	if s.footerTrusted && s.dataEnd == 0 {
		s.dataEnd = int64(foot.filter.offset)
	}
	if s.footerTrusted {
		p, err = s.readSection(foot.filter, "filter")
		s.hasFilter = p != nil
	}
	return err
}

// readSection returns a section, nil if it does not verify.
func (s *Salvager) readSection(sec section, name string) ([]byte, error) {
	if sec.length == 0 {
		return nil, nil
	}
	p := make([]byte, sec.length)
	err := readFull(s.f, p, s.r.id.Num, int64(sec.offset))
	if _, short := errors.AsType[*CorruptError](err); err != nil && !short {
		return nil, err
	}
	if err != nil || checksum(p, s.r.stamp.seed, sec.offset) != sec.sum {
		s.noteHarmless(int64(sec.offset), name+" checksum mismatch")
		return nil, nil
	}
	return p, nil
}

// Next moves to the next entry that can be read. It returns false at the end of what there is, or
// when reading the file fails, see Err.
func (s *Salvager) Next() bool {
	for s.err == nil {
		if s.block != nil && s.entry+1 < s.block.entries() {
			s.entry++
			s.set()
			return true
		}
		if !s.nextBlock() {
			return false
		}
	}
	return false
}

// SkipTo moves forward to the first readable entry at or after k, which may be the current one.
// Blocks that the index allows it to skip are neither counted by Found nor checked for corruption.
func (s *Salvager) SkipTo(k Key) bool {
	if x := s.index; x != nil && bytes.HasPrefix(k.User, x.prefix) {
		for s.next < x.blocks()-1 && bytes.Compare(x.suffix(s.next), k.User[len(x.prefix):]) < 0 {
			s.next++
		}
	}
	for s.block == nil || Compare(s.Key(), k) < 0 {
		if !s.Next() {
			return false
		}
	}
	return true
}

// HasFilter reports whether the table has an intact bloom filter.
func (s *Salvager) HasFilter() bool { return s.hasFilter }

// Key returns the key of the entry, valid until the next move.
func (s *Salvager) Key() Key { return Key{User: s.key, Trailer: s.trailer} }

// Value returns the value of the entry, valid until the next move.
func (s *Salvager) Value() []byte { return s.value }

// Err returns the I/O error that stopped Next. Corruption is not reported as an error.
func (s *Salvager) Err() error { return s.err }

// set decodes the current entry.
func (s *Salvager) set() {
	suffix, trailer, value := s.block.entry(s.entry)
	s.key = append(append(s.key[:0], s.block.commonPrefix()...), suffix...)
	s.trailer = trailer
	s.value = value
}

// nextBlock positions the Salvager before the first entry of the next valid block.
func (s *Salvager) nextBlock() bool {
	s.block = nil
	if s.finished {
		return false
	}

	var ok bool
	if s.index != nil {
		ok = s.nextIndexed()
	} else {
		ok = s.nextScanned()
	}

	if s.err != nil {
		return false
	}
	if !ok {
		s.finished = true
		s.endGap(nil)
		return false
	}

	// The first key of the block bounds the gap before it.
	s.entry = 0
	s.set()
	s.endGap(s.key)
	s.entry = -1
	s.found += uint64(s.block.entries())
	return true
}

// nextIndexed uses the index to read the next valid block.
func (s *Salvager) nextIndexed() bool {
	x := s.index
	for ; s.next < x.blocks(); s.next++ {
		off := int64(x.offsets[s.next])
		n := int64(x.offsets[s.next+1] - x.offsets[s.next])
		if off+n > s.size {
			s.startGap(off, n, "the block extends past the end of the file")
		} else if reason := s.open(off, n); reason != "" {
			s.startGap(off, n, reason)
		} else {
			s.next++
			return true
		}

		if s.err != nil {
			return false
		}
		// No key of the lost block is after its separator, which is the block's key in the index.
		s.gap.To = append(bytes.Clone(x.prefix), x.suffix(s.next)...)
	}

	return false
}

// open makes the n bytes at off the current block. The reason is empty on success.
func (s *Salvager) open(off, n int64) (reason string) {
	stored, err := s.view(off, int(n))
	if err != nil {
		s.err = err
		return "read error"
	}

	if err := s.r.decode(uint64(off), stored, &s.scratch); err != nil {
		if e, ok := errors.AsType[*CorruptError](err); ok {
			return e.Reason
		}
		return err.Error()
	}

	if !s.ordered(&s.scratch.block) {
		return "entries out of order"
	}
	s.block = &s.scratch.block
	return ""
}

// ordered reports whether the entries of b ascend and follow the last entry returned. Callers that
// merge salvaged tables rely on this order.
func (s *Salvager) ordered(b *block) bool {
	last := s.key
	trailer := s.trailer
	started := s.started
	for i := range b.entries() {
		suffix, t, _ := b.entry(i)
		user := append(append(s.order[i&1][:0], b.commonPrefix()...), suffix...)
		s.order[i&1] = user
		if started && Compare(Key{last, trailer}, Key{user, t}) >= 0 {
			return false
		}
		last = user
		trailer = t
		started = true
	}
	s.started = true
	return true
}

// startGap records the loss of n bytes at off, extending the current gap if there is one.
func (s *Salvager) startGap(off, n int64, reason string) {
	if s.gap != nil {
		s.gap.Bytes = off + n - s.gap.Offset
		return
	}
	s.gap = &Lost{Offset: off, Bytes: n, From: s.from, To: s.to, Reason: reason}
	if s.found > 0 {
		// The newest version of the last key has been returned, so the loss starts after that key.
		s.gap.From = append(bytes.Clone(s.key), 0)
	}
}

// endGap reports the current gap, if any. next is the user key that follows it, or nil at the end
// of the table.
func (s *Salvager) endGap(next []byte) {
	g := s.gap
	s.gap = nil
	if g == nil {
		return
	}
	s.gaps++
	if next != nil && (g.To == nil || bytes.Compare(next, g.To) < 0) {
		g.To = bytes.Clone(next)
	}
	if next == nil && s.to != nil {
		g.To = s.to
	}
	s.lost(*g)
}

// window reads a file front to back in large steps.
type window struct {
	f    io.ReaderAt
	size int64
	num  uint64
	step int // minimum read size
	off  int64
	buf  []byte
}

const (
	windowBytes    = 256 << 10
	lookaheadBytes = 64
)

// holds reports whether the window has n bytes at off.
func (w *window) holds(off int64, n int) bool {
	return off >= w.off && off+int64(n) <= w.off+int64(len(w.buf))
}

// view returns n bytes at off, which must be in the file. They are valid until the next call.
func (w *window) view(off int64, n int) ([]byte, error) {
	if !w.holds(off, n) {
		size := int(min(int64(max(n, w.step)), w.size-off))
		w.buf = resize(w.buf, size)
		w.off = off
		if err := readFull(w.f, w.buf, w.num, off); err != nil {
			w.buf = w.buf[:0]
			return nil, err
		}
	}
	at := off - w.off
	return w.buf[at : at+int64(n) : at+int64(n)], nil
}
