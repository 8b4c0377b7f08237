package sstable

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"

	"github.com/cespare/xxhash/v2"
)

// An external table is built outside a database. It has the number 0, and one entry per user key,
// all with sequence number 0. A database ingests it by stamping it: it overwrites the footer with
// one that has a file number and a sequence number, which readers add to that of every entry.
//
// Stamping also changes the UID, the number that identifies a table besides its file number,
// because two copies of one external table that get different stamps are different tables. The
// checksums keep the UID of the external table as their seed.

// ErrNotExternal means that a table belongs to a database, or has entries that only a database
// writes.
var ErrNotExternal = errors.New("SSTable belongs to a database or was already ingested")

// stampMask returns the bits in which the UID of a table differs from the seed of its checksums.
func stampMask(num uint64, seq Seq) uint64 {
	if seq == 0 {
		return 0
	}
	var p [16]byte
	binary.LittleEndian.PutUint64(p[:], num)
	binary.LittleEndian.PutUint64(p[8:], uint64(seq))
	return xxhash.Sum64(p[:])
}

// stamp is what a Reader needs in order to read a table that may have been ingested.
type stamp struct {
	seed uint64 // seeds the checksums; the UID, unless the table was ingested
	seq  Seq    // added to the sequence number of every entry
}

func stampOf(id ID, seq Seq) stamp { return stamp{id.UID ^ stampMask(id.Num, seq), seq} }

// apply adds the sequence number of the stamp to the stored metadata of a table.
func (s stamp) apply(m *Meta) {
	if s.seq == 0 {
		return
	}
	m.Ingested = true
	m.MinSeq += s.seq
	m.MaxSeq += s.seq
	// A trailer holds the sequence number above one byte for the kind of the entry.
	m.Smallest.Trailer += uint64(s.seq) << 8
	m.Largest.Trailer += uint64(s.seq) << 8
}

// External describes an external table.
type External struct {
	meta Meta
	foot footer
}

// ReadExternal reads and verifies everything but the data blocks of the external table in the first
// size bytes of f. It fails with ErrNotExternal for any other valid table.
func ReadExternal(f io.ReaderAt, size int64) (*External, error) {
	foot, err := readFooter(f, size, 0)
	if err != nil {
		return nil, err
	}
	if foot.id.Num != 0 || foot.seq != 0 {
		return nil, ErrNotExternal
	}

	r, err := NewReader(f, size, foot.id, nil)
	if err != nil {
		return nil, err
	}

	m := r.props.Meta
	// An external table has no sequence numbers, older versions, applied range tombstones
	// (Cleared), expiring entries or separated values. Only a database writes those.
	hasHistory := m.MaxSeq != 0 || m.Shadowed+m.Reclaimable != 0 || m.Cleared != 0
	hasEngineEntries := m.Expiry.First != 0 || m.ReferencedBytes != 0 || m.IsValueFile
	if hasHistory || hasEngineEntries || len(m.Smallest.User) == 0 {
		err = ErrNotExternal
	}
	return &External{m, foot}, errors.Join(err, r.Close())
}

// Meta returns the metadata of the table as it was built.
func (e *External) Meta() Meta { return e.meta }

// Stamp overwrites the footer in f, which contains the table, and returns the resulting metadata.
// seq must not be 0. The size of the file does not change. Stamp does not sync f.
func (e *External) Stamp(f io.WriterAt, num uint64, seq Seq) (Meta, error) {
	if seq == 0 || seq > SeqMax {
		return Meta{}, fmt.Errorf("stamp SSTable %d: invalid sequence number %d", num, seq)
	}
	foot := e.foot
	m := e.meta
	foot.id = ID{num, e.foot.id.UID ^ stampMask(num, seq)}
	foot.seq = seq
	m.Num = foot.id.Num
	m.UID = foot.id.UID
	stampOf(foot.id, seq).apply(&m)
	return m, writeFooter(f, foot)
}

// Unstamp restores the original footer in f. It does not sync f.
func (e *External) Unstamp(f io.WriterAt) error { return writeFooter(f, e.foot) }

func writeFooter(f io.WriterAt, foot footer) error {
	_, err := f.WriteAt(appendFooter(nil, foot), int64(foot.fileBytes)-footerBytes)
	return err
}

// VerifyChecksums reads all data blocks in large steps and checks their checksums. It is much
// faster than Verify, because it neither decompresses nor decodes the blocks.
func (r *Reader) VerifyChecksums() error {
	// A paged Reader loads its index in pages (see paged.go), so it does not have the offsets of
	// all blocks in memory.
	if r.paged != nil {
		return r.Verify()
	}

	offsets := r.index.offsets[:r.index.blocks()+1]
	w := window{f: r.f, size: int64(offsets[len(offsets)-1]), num: r.id.Num, step: windowBytes}
	for i, offset := range offsets[:len(offsets)-1] {
		stored, err := w.view(int64(offset), int(offsets[i+1]-offset))
		if err != nil {
			return err
		}
		n := len(stored) - 4
		sum := uint32(checksum(stored[:n], r.stamp.seed, offset))
		if binary.LittleEndian.Uint32(stored[n:]) != sum {
			return r.corrupt(offset, "block checksum mismatch")
		}
	}
	return r.verifyPadding()
}
