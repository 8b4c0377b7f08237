package sstable

import (
	"bytes"
	"fmt"
	"slices"
)

// Verify reads the whole table, bypassing the cache, and returns the first error. It checks all
// block checksums and the invariants that lookups assume: the entries are in order, each block lies
// between its separators (the keys in the index that divide the blocks), the filter matches every
// key, and the properties match the data.
func (r *Reader) Verify() error {
	for _, err := range r.Failures(1) {
		return err
	}
	return nil
}

// Failures is like Verify, but continues after a bad block and returns up to limit errors,
// including I/O errors.
func (r *Reader) Failures(limit int) (failed []error) {
	// The checks need the whole index and filter in memory, which a paged Reader does not have.
	if r.paged != nil {
		whole, err := NewReader(r.f, int64(r.props.Bytes), r.id, nil)
		if err != nil {
			return []error{err}
		}
		defer whole.Close()
		r = whole
	}

	v := verifier{r: r, p: Properties{Meta: Meta{MinSeq: SeqMax}}}
	for i := range r.blocks {
		if len(failed) == limit {
			return failed
		}
		if err := v.verifyBlock(i); err != nil {
			failed = append(failed, err)
			v.follows = false
		}
	}

	if len(failed) == 0 { // otherwise the totals are incomplete
		if err := v.compareProperties(); err != nil {
			failed = append(failed, err)
		}
	}

	if err := r.verifyPadding(); err != nil && len(failed) < limit {
		failed = append(failed, err)
	}
	return failed
}

// verifyPadding checks the bytes between data and filter, which have no checksum.
func (r *Reader) verifyPadding() error {
	pad := make([]byte, r.padding.length)
	if err := readFull(r.f, pad, r.id.Num, int64(r.padding.offset)); err != nil {
		return err
	}
	if len(bytes.Trim(pad, "\x00")) > 0 {
		return r.corrupt(r.padding.offset, "padding is not zero")
	}
	return nil
}

// verifier gathers the properties of the blocks seen so far.
type verifier struct {
	r       *Reader
	s       scratch
	p       Properties
	expiry  expiryCollector
	last    Key  // owns its memory
	follows bool // last is set, and no block has failed since
}

func (v *verifier) verifyBlock(i int) error {
	r := v.r
	offset := r.index.offsets[i]
	v.s.stored = resize(v.s.stored, int(r.index.offsets[i+1]-offset))
	if err := readFull(r.f, v.s.stored, r.id.Num, int64(offset)); err != nil {
		return err
	}
	if err := r.decode(offset, v.s.stored, &v.s); err != nil {
		return err
	}

	b := &v.s.block
	v.p.Blocks++
	v.p.DataBytes += uint64(len(v.s.stored))
	v.p.BlockBytes += uint64(len(b.data))

	for j := range b.entries() {
		suffix, trailer, value := b.entry(j)
		if reason := v.add(b.commonPrefix(), suffix, trailer, value); reason != "" {
			return r.corrupt(offset, fmt.Sprintf("entry %d: %s", j, reason))
		}
		if j == 0 && i > 0 && r.compareSeparator(i-1, v.last.User) < 0 {
			return r.corrupt(offset, "first key is before the separator of the previous block")
		}
	}

	if r.compareSeparator(i, v.last.User) > 0 {
		return r.corrupt(offset, "last key is after the separator of the block")
	}
	return nil
}

// compareSeparator compares user with separator i.
func (r *Reader) compareSeparator(i int, user []byte) int {
	return bytes.Compare(user, r.index.separator(i))
}

// add checks the next entry and adds it to the totals.
func (v *verifier) add(prefix, suffix []byte, trailer uint64, value []byte) (reason string) {
	p := &v.p
	key := Key{slices.Concat(prefix, suffix), trailer}
	if v.follows && Compare(v.last, key) >= 0 {
		return "key out of order"
	}

	if p.Entries == 0 {
		p.Smallest = key
	}

	if !v.follows || !bytes.Equal(v.last.User, key.User) {
		p.FilterKeys++
		if !v.r.filter.mayContain(Hash(key.User)) {
			return "key is missing from the bloom filter"
		}
	}

	v.last = key
	v.follows = true
	p.Entries++
	p.RawBytes += uint64(len(key.User) + len(value))
	p.MinSeq, p.MaxSeq = min(p.MinSeq, key.Seq()), max(p.MaxSeq, key.Seq())

	switch key.Kind() {
	case KindDelete:
		p.Tombstones++
	case KindExpiring:
		v.expiry.add(value, len(key.User)+len(value))
		p.ExpiringBytes += uint64(len(key.User) + len(value))
	case KindReference:
		p.ReferencedBytes += uint64(ReferencedBytes(value))
	}
	return ""
}

// compareProperties checks the table's properties against those of its blocks.
func (v *verifier) compareProperties() error {
	want := v.p
	got := v.r.props
	// A table without a filter may not record the number of its keys; see Properties.FilterKeys.
	if v.r.filter.lines == 0 {
		want.FilterKeys = got.FilterKeys
	}

	// The blocks do not determine the identity or the size of the file.
	want.Num = got.Num
	want.UID = got.UID
	want.Bytes = got.Bytes
	want.Largest = v.last

	for i := uint64(1); i < propEnd; i++ {
		if k := want.keyField(i); k != nil {
			if !bytes.Equal(*k, *got.keyField(i)) {
				return v.r.corrupt(0, fmt.Sprintf("property %d does not match the data blocks", i))
			}
		} else if *want.numberField(i) != *got.numberField(i) {
			return v.r.corrupt(0, fmt.Sprintf("property %d does not match the data blocks", i))
		}
	}

	if want.ReferencedBytes != got.ReferencedBytes {
		return v.r.corrupt(0, "the size of the separated values does not match the data blocks")
	}
	if v.expiry.summarize(want.RawBytes) != got.Expiry ||
		(got.ExpiringBytes != 0 && got.ExpiringBytes != want.ExpiringBytes) {
		return v.r.corrupt(0, "the expiry times do not match the data blocks")
	}
	return nil
}
