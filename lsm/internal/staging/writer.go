package staging

import (
	"bytes"
	"errors"
	"fmt"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// ErrOrder means that a key is not greater than the previous one.
var ErrOrder = errors.New("keys are not in strictly ascending order")

const (
	// maxTableBytes is the size at which a Writer starts the next table.
	maxTableBytes = 64 << 20
	// writebackBytes is the step in which writeback is started, so that the final sync is short.
	writebackBytes = 1 << 20
)

// Writer builds the tables of a Set directly in the data directory. No manifest lists them yet, so
// the next Open deletes them after a crash. The first error is permanent.
type Writer struct {
	set     *Set
	options sstable.WriterOptions
	table   *sstable.Writer
	out     output // file is nil between tables
	last    []byte // the previous key
	err     error
}

// output is the file of the table that is being written.
type output struct {
	file           vfs.File
	bytes, started int64 // written, and passed to writeback
}

func (o *output) Write(p []byte) (int, error) {
	n, err := o.file.WriteAt(p, o.bytes)
	o.bytes += int64(n)
	if o.bytes-o.started >= writebackBytes {
		vfs.StartWriting(o.file, o.started, o.bytes-o.started)
		o.started = o.bytes
	}
	return n, err
}

// Build adds the tables that fill writes to the Set, which must have no others, and syncs them. It
// uses the buffers of table. The caller syncs the directory.
func (s *Set) Build(table *sstable.Writer, o sstable.WriterOptions,
	fill func(*Writer) error) error {
	w := &Writer{set: s, options: o, table: table}
	defer w.close() // fill may panic
	if err := fill(w); err != nil {
		return err
	}
	return w.EndTable()
}

func (w *Writer) close() {
	if w.out.file != nil {
		_ = w.out.file.Close() // the file is still open only after an earlier failure
		w.out.file = nil
	}
	w.err = errors.New("the table writer was used after Build had returned")
}

// failed reports whether the Writer has an error, which includes an interruption of the Set.
func (w *Writer) failed() bool {
	if w.err == nil {
		w.err = w.set.Interrupted()
	}
	return w.err != nil
}

// Put adds a pair, copying both key and value.
func (w *Writer) Put(key, value []byte) error {
	switch {
	case w.failed():
		// The first error is permanent, and is returned below.
	case len(key) == 0 || len(key) > kv.MaxKeyBytes:
		w.err = &kv.KeySizeError{Bytes: len(key)}
	case len(value) > kv.MaxValueBytes:
		w.err = &kv.ValueSizeError{Bytes: len(value)}
	case bytes.Compare(key, w.last) <= 0:
		w.err = fmt.Errorf("%w: %.100q after %.100q", ErrOrder, key, w.last)
	case w.out.file == nil:
		w.err = w.startTable()
	}

	if w.err != nil {
		return w.err
	}

	w.last = append(w.last[:0], key...)
	// The sequence number 0 is a placeholder. Set.Stamp assigns one to the whole table.
	w.err = w.table.Add(sstable.MakeKey(key, 0, kv.KindPut), value)
	if w.out.bytes >= maxTableBytes {
		return w.EndTable()
	}
	return w.err
}

func (w *Writer) startTable() error {
	f := &file{num: w.set.NewNum(), built: true}
	f.source.path = w.set.name(f)
	out, err := w.set.FS.Create(f.source.path)
	if err != nil {
		return err
	}

	w.set.files = append(w.set.files, f)
	w.out = output{file: out}
	w.options.UID = datadir.RandomID()
	w.table.Reset(&w.out, w.options)
	return nil
}

// EndTable completes and syncs the current table, if there is one.
func (w *Writer) EndTable() error {
	if w.failed() || w.out.file == nil {
		return w.err
	}

	f := w.set.files[len(w.set.files)-1]
	out := w.out.file
	f.meta, w.err = w.table.Finish()
	if w.err == nil {
		f.table, w.err = sstable.ReadExternal(out, int64(f.meta.Bytes))
	}
	if w.err == nil {
		w.err = out.Sync() // Set.Stamp syncs again, but may block the database's writers then
	}

	w.err = errors.Join(w.err, out.Close())
	w.out = output{}
	return w.err
}
