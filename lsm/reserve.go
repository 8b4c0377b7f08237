package lsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"path/filepath"

	"kvd/lsm/internal/datadir"
)

// Reserve is preallocated space for one small record that a program must be able to make durable
// while the disk is full and the database refuses writes. Like [Hooks.DiskNumber], the record
// belongs to the database in its directory and is in no checkpoint or salvage. Reserve is unrelated
// to the disk reserve (Options.ReserveBytes) and to the ballast file, which keep space for deletes.
//
// For example, a cluster node with a full disk stores a new topology here, so that it can hand its
// partitions over to other nodes.
//
// Two files are overwritten in place, in turn, so a crash leaves the previous record or the new
// one. A copy-on-write file system may need free space even for that. Each file holds, little
// endian and followed by padding:
//
//	sequence u64 | disk number u64 | length u32 | record | CRC-32C of all before, u32
//
// Its methods must not be called concurrently.
type Reserve struct{ db *DB }

// Reserve returns the database's reserved space, which is empty until [Reserve.Allocate] is called.
func (h Hooks) Reserve() Reserve { return Reserve(h) }

const (
	reserveHeadBytes = 8 + 8 + 4
	reserveSumBytes  = 4
)

func (r Reserve) path(slot int) string {
	return filepath.Join(r.db.dir, datadir.ReserveNames[slot])
}

// Allocate ensures that there is space for a record of size bytes. It keeps the current record.
func (r Reserve) Allocate(size int) error {
	if r.db.opts.ReadOnly {
		return ErrReadOnly
	}
	for slot := range datadir.ReserveNames {
		if err := r.allocate(slot, int64(reserveHeadBytes+size+reserveSumBytes)); err != nil {
			return fmt.Errorf("allocate reserved space: %w", err)
		}
	}
	return nil
}

func (r Reserve) allocate(slot int, size int64) error {
	fsys := r.db.opts.FS
	open := fsys.OpenReadWrite
	has, err := fsys.Size(r.path(slot))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		open = fsys.Create
	case err != nil || has >= size:
		return err
	}

	f, err := open(r.path(slot))
	if err != nil {
		return err
	}
	_, err = f.WriteAt(make([]byte, size-has), has) // a sparse file would reserve nothing
	return errors.Join(err, f.Close())
}

// Write durably replaces the record. It fails unless [Reserve.Allocate] has created the files. A
// record that exceeds the allocated size extends its file, which may fail on a full disk.
func (r Reserve) Write(record []byte) error {
	if r.db.opts.ReadOnly {
		return ErrReadOnly
	}

	disk, err := r.db.Hooks().DiskNumber()
	if err != nil {
		return err
	}

	last, err := r.latest()
	if err != nil {
		return err
	}

	b := binary.LittleEndian.AppendUint64(nil, last.sequence+1)
	b = binary.LittleEndian.AppendUint64(b, disk)
	b = append(binary.LittleEndian.AppendUint32(b, uint32(len(record))), record...)
	b = binary.LittleEndian.AppendUint32(b, crc32.Checksum(b, datadir.CRCTable))
	mark := r.db.dirSync.Mark()

	f, err := r.db.opts.FS.OpenReadWrite(r.path(1 - last.slot))
	if err != nil {
		return err
	}

	if _, err = f.WriteAt(b, 0); err == nil {
		err = f.Sync()
	}
	if err != nil {
		// Invalidate the record, which is not durable. Otherwise the next Write could take it for
		// the latest, and overwrite the file with the durable one.
		_, _ = f.WriteAt(make([]byte, reserveHeadBytes), 0)
	}
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	return r.db.dirSync.Sync(mark) // Allocate syncs nothing
}

// Read returns the record, or nil if there is none.
func (r Reserve) Read() ([]byte, error) {
	last, err := r.latest()
	if err != nil || last.sequence == 0 {
		return nil, err
	}
	disk, err := r.db.Hooks().DiskNumber()
	switch {
	case errors.Is(err, ErrReadOnly):
		// DiskNumber returns this only if the directory has no number and none can be assigned.
		// Write always assigns one, so the record is treated as a copy from another directory.
		return nil, nil
	case err != nil || disk != last.disk:
		return nil, err
	}
	return last.record, nil
}

// reserveRecord is the content of one file. Its sequence is 0 if the file holds no intact record.
type reserveRecord struct {
	slot           int
	sequence, disk uint64
	record         []byte
}

// latest returns the intact record with the higher sequence number.
func (r Reserve) latest() (last reserveRecord, err error) {
	for slot := range datadir.ReserveNames {
		b, err := r.readFile(slot)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return last, fmt.Errorf("read reserved space: %w", err)
		}
		if x := decodeReserved(b); x.sequence > last.sequence {
			last = x
			last.slot = slot
		}
	}
	return last, nil
}

func (r Reserve) readFile(slot int) ([]byte, error) {
	f, size, err := datadir.OpenSized(r.db.opts.FS, r.path(slot))
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return io.ReadAll(io.NewSectionReader(f, 0, size))
}

func decodeReserved(b []byte) reserveRecord {
	if len(b) < reserveHeadBytes+reserveSumBytes {
		return reserveRecord{}
	}
	end := reserveHeadBytes + int64(binary.LittleEndian.Uint32(b[16:]))
	if end > int64(len(b)-reserveSumBytes) ||
		binary.LittleEndian.Uint32(b[end:]) != crc32.Checksum(b[:end], datadir.CRCTable) {
		return reserveRecord{}
	}
	return reserveRecord{sequence: binary.LittleEndian.Uint64(b),
		disk: binary.LittleEndian.Uint64(b[8:]), record: b[reserveHeadBytes:end]}
}
