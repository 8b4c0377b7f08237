package lsm

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"syscall"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

const (
	// scrubStepBytes is the size of one read, about a millisecond of disk time.
	scrubStepBytes = 256 << 10
	// scrubPageBytes is the alignment of reads that bypass the page cache.
	scrubPageBytes = 4096
)

// scrubFile reads a file for the scrub, the background verification of all files (scrub.go), in
// rate-limited steps. It is the io.ReaderAt beneath the ordinary SSTable and WAL readers, so the
// scrub makes exactly their checks. It reopens the file for each step: an open file would pin the
// space of a deleted one, and would hide that its name has disappeared.
type scrubFile struct {
	r      *scrubRun // the current run, which limits the rate and counts the bytes
	name   string
	needed func(*readState) bool // whether the file still belongs to the database
	size   int64
	buffer []byte // holds one step

	window     []byte // the part of buffer that holds the file's data at offset from
	from       int64
	isAdmitted bool  // the rate limit has already admitted the next step
	stopped    error // why the scrub stopped; never corruption
}

// scrubReadError is a read that failed.
type scrubReadError struct {
	offset int64
	err    error
}

func (e *scrubReadError) Error() string {
	return fmt.Sprintf("read at offset %d: %v", e.offset, e.err)
}

func (e *scrubReadError) Unwrap() error { return e.err }

// open waits until the rate limit admits the first step, judging by the expected size of the file,
// and then finds its actual size.
func (f *scrubFile) open(expected int64) error {
	if err := f.r.await(min(expected, scrubStepBytes)); err != nil {
		f.stopped = err
		return err
	}

	f.isAdmitted = true
	err := f.withFilePinned(func(fsys vfs.FS) (err error) {
		f.size, err = fsys.Size(f.name)
		return err
	})

	step := min(f.size, scrubStepBytes) + scrubPageBytes - 1
	f.buffer = make([]byte, step/scrubPageBytes*scrubPageBytes)
	return err
}

// withFilePinned calls do while holding a read state that keeps the file from being deleted. It
// fails with errScrubGone if the file is obsolete.
func (f *scrubFile) withFilePinned(do func(vfs.FS) error) error {
	db := f.r.db
	s := db.acquireState()
	if s == nil {
		f.stopped = ErrClosed
		return ErrClosed
	}
	defer db.releaseState(s)

	if !f.needed(s) {
		f.stopped = errScrubGone
		return errScrubGone
	}

	err := do(db.opts.FS)
	if isProcessLimit(err) {
		f.stopped = err
	}
	return err
}

// isProcessLimit reports whether err is caused by the process's limits or permissions rather than
// by the disk.
func isProcessLimit(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) ||
		errors.Is(err, syscall.ENOMEM) || errors.Is(err, fs.ErrPermission)
}

// ReadAt implements io.ReaderAt.
func (f *scrubFile) ReadAt(p []byte, off int64) (n int, err error) {
	for n < len(p) {
		at := off + int64(n)
		if at < f.from || at >= f.from+int64(len(f.window)) {
			if err := f.fill(at, int64(len(p)-n)); err != nil {
				return n, err
			}
		}
		n += copy(p[n:], f.window[at-f.from:])
	}
	return n, nil
}

// fill moves the window to offset at, where the caller needs want bytes.
func (f *scrubFile) fill(at, want int64) error {
	previousEnd := f.from + int64(len(f.window))
	f.window = f.window[:0]
	if f.stopped != nil {
		return f.stopped
	}
	if at >= f.size {
		return io.EOF
	}

	// Read from the start of the page, or the whole file if it fits in the buffer.
	f.from = at / scrubPageBytes * scrubPageBytes
	if f.size <= int64(len(f.buffer)) {
		f.from = 0
	}

	n := min(f.size-f.from, int64(len(f.buffer)))
	isJump := f.from > 0 && at != previousEnd
	isStartOfLargeFile := f.from == 0 && n < f.size
	if isJump || isStartOfLargeFile {
		// The read is not known to be sequential, so take only the pages that the caller needs.
		n = min(n, (at+want-f.from+scrubPageBytes-1)/scrubPageBytes*scrubPageBytes)
	}

	if !f.isAdmitted {
		f.stopped = f.r.await(n)
		if f.stopped != nil {
			return f.stopped
		}
	}

	f.isAdmitted = false
	err := f.load(n)
	if err != nil && f.stopped == nil { // retry narrowly: a bad sector must not hide its neighbors
		f.from = at / scrubPageBytes * scrubPageBytes
		err = f.load(min(at+want-f.from, f.size-f.from, int64(len(f.buffer))))
	}

	switch {
	case f.stopped != nil:
		return f.stopped
	case err != nil:
		return &scrubReadError{at, err}
	}
	return nil
}

// load reads n bytes of the file into the window. vfs.OpenMedium bypasses the page cache, so that
// the disk itself is verified, and needs reads of whole pages.
func (f *scrubFile) load(n int64) error {
	whole := (n + scrubPageBytes - 1) / scrubPageBytes * scrubPageBytes
	return f.withFilePinned(func(vfs.FS) error {
		file, err := f.r.db.disk.fs.OpenWith(vfs.OpenMedium, f.name)
		if err != nil {
			return err
		}

		got, err := file.ReadAt(f.buffer[:whole], f.from)
		if closeErr := file.Close(); got < int(n) && (err == nil || err == io.EOF) {
			err = io.ErrUnexpectedEOF
			if closeErr != nil {
				err = closeErr
			}
		}

		f.r.count(int64(got))
		if got < int(n) {
			return err
		}
		f.window = f.buffer[:n]
		return nil
	})
}

// count adds to the counters of scrubbed bytes.
func (r *scrubRun) count(bytes int64) {
	r.bytesRead += bytes
	r.db.scrub.bytes.Add(uint64(bytes))
	if r.request != nil {
		r.request.report.Bytes += bytes
	}
}

// describeCorruption converts err to a Damage with the file name and offset.
func (f *scrubFile) describeCorruption(err error) Damage {
	err = datadir.WithFile(err, f.name)
	if e, ok := errors.AsType[*CorruptError](err); ok {
		return Damage{File: e.File, Offset: e.Offset, Reason: e.Reason}
	}
	d := Damage{File: f.name, Offset: -1, Reason: "cannot be read: " + err.Error()}
	if e, ok := errors.AsType[*scrubReadError](err); ok {
		d.Offset = e.offset
		d.Reason = "cannot be read: " + e.err.Error()
	}
	if errors.Is(err, fs.ErrNotExist) {
		d.Offset = -1
		d.Reason = "the file is missing"
	}
	return d
}
