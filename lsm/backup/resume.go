package backup

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/tier"
)

// This file implements a restore during which the database already serves requests. [Prepare]
// writes the small files, such as the manifest, and records the backup in the file RESTORE.
// [Resume] reads that record at each start of the node. The engine then reads the missing SSTables
// from the store, through a restoreSource, while it downloads them in the background.
//
// A [Part] is one node's portion of a backup. The code here relies on three facts about its files:
//
//   - Only SSTables have a UID, which is how they are recognized.
//   - A file has no Object if it was unreadable during the backup.
//   - The directory has no file CURRENT until the restore is complete, so Prepare omits it.

// restoreName is the file that records where to fetch the SSTables that a directory still lacks. It
// holds a restoreHeader as one line of JSON, followed by the encoded part. Prepare writes it last.
const restoreName = "RESTORE"

// restoreHeader is the first line of the restoreName file.
type restoreHeader struct {
	Format int    `json:"format"`
	Store  string `json:"store"`
}

// Unfinished is a restore that a node completes while it serves requests.
type Unfinished struct {
	Store string // URL of the store, as passed to Prepare
	Part  Part

	dir string
}

// Prepare restores everything except the SSTables and CURRENT, so that the database can serve
// requests without waiting for the download. Of the SSTables, it fetches only the smallest. Pass
// the result of [Unfinished.From] to [lsm.Open] as Options.Restore. The argument where gives the
// URL of s. The requirements on dir are the same as for [Restore].
func Prepare(ctx context.Context, s tier.Store, where string, p *Part, dir string,
	progress *Progress) error {
	progress = cmp.Or(progress, new(Progress))
	p, err := p.withFiles(ctx, s)
	if err != nil {
		return err
	}

	unlock, err := beginRestore(ctx, s, p, dir, progress)
	if err != nil {
		return err
	}
	defer unlock.Close()

	if err := p.checkObjects(ctx, s); err != nil { // fail before the node accepts any writes
		return err
	}

	smallest := p.smallestTable()
	isNeededNow := func(f *File) bool {
		isTable := f.UID != ""
		return f.Name != currentName && (!isTable || f == smallest)
	}
	err = p.forEachFile(ctx, progress, isNeededNow, func(ctx context.Context, f *File) error {
		return restore(ctx, s, f, dir, progress)
	})
	if err == nil {
		err = p.removeStaleTables(dir)
	}
	if err != nil {
		return err
	}

	head, err := json.Marshal(restoreHeader{format, where})
	if err != nil {
		return err
	}

	list, err := p.encode()
	if err != nil {
		return err
	}

	err = replaceFile(filepath.Join(dir, restoreName), append(append(head, '\n'), list...))
	return errors.Join(err, syncDir(filepath.Dir(dir)))
}

// smallestTable returns the smallest readable SSTable of the part, or nil if there is none. Prepare
// downloads it because early versions of the engine treat a directory without SSTables as empty.
func (p *Part) smallestTable() (smallest *File) {
	for i := range p.Files {
		f := &p.Files[i]
		isReadableTable := f.UID != "" && f.Object != ""
		if isReadableTable && (smallest == nil || f.Bytes < smallest.Bytes) {
			smallest = f
		}
	}
	return smallest
}

// removeStaleTables removes SSTables that have the name of one of the part's tables but different
// contents. They were left by another restore, and the engine trusts any table that it finds.
func (p *Part) removeStaleTables(dir string) error {
	for i := range p.Files {
		f := &p.Files[i]
		name := filepath.Join(dir, f.Name)
		if f.UID == "" || fileMatches(name, f) {
			continue
		}
		if err := os.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}

// Resume returns the restore that [Prepare] started in dir, or nil if there is none to resume.
func Resume(dir string) (*Unfinished, error) {
	name := filepath.Join(dir, restoreName)
	data, err := os.ReadFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	if _, err := os.Stat(filepath.Join(dir, currentName)); err == nil {
		return nil, os.Remove(name) // the restore finished, but the node stopped before Done
	}

	var head restoreHeader
	line, list, _ := bytes.Cut(data, []byte("\n"))
	if err := json.Unmarshal(line, &head); err != nil || head.Format < 1 {
		return nil, fmt.Errorf("%s: %w", name, errCorrupt)
	}
	if head.Format > format {
		return nil, fmt.Errorf("%s: %w", name, ErrFormat)
	}

	p, err := decode(list)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return &Unfinished{Store: head.Store, Part: p, dir: dir}, nil
}

// From returns a source that reads the part's SSTables from s.
func (u *Unfinished) From(s tier.Store) lsm.RestoreSource {
	r := &restoreSource{Unfinished: u, store: s, files: map[string]*File{}}
	for i := range u.Part.Files {
		if f := &u.Part.Files[i]; f.UID != "" {
			r.files[f.Name] = f
			r.bytes += f.Bytes
		}
	}
	return r
}

// restoreSource implements lsm.RestoreSource for the SSTables of a part.
type restoreSource struct {
	*Unfinished
	store tier.Store
	files map[string]*File
	bytes int64

	reads    atomic.Int64 // foreground reads started on tables that are not yet local
	inFlight atomic.Int64 // those of them that have not finished
}

func (r *restoreSource) Bytes() int64 { return r.bytes }

// ReadAt reads from the object of an SSTable that has not been downloaded yet. It counts the reads
// other than those of compactions, which it recognizes by their large size, for AwaitReaders.
func (r *restoreSource) ReadAt(ctx context.Context, file string, p []byte, off int64) error {
	if len(p) < compactionReadBytes {
		r.reads.Add(1)
		r.inFlight.Add(1)
		defer r.inFlight.Add(-1)
	}
	f, err := r.file(file)
	if err != nil {
		return err
	}
	return r.translateError(ctx, f, asCorruption(f, r.store.ReadAt(ctx, f.Object, p, off)))
}

func (r *restoreSource) Fetch(ctx context.Context, file string, w io.Writer) error {
	f, err := r.file(file)
	if err != nil {
		return err
	}
	return r.translateError(ctx, f, fetch(ctx, r.store, f, w, new(Progress)))
}

const (
	readerIdleTime      = time.Second      // time without a read that ends AwaitReaders
	maxReaderWait       = 10 * time.Second // limit on the duration of AwaitReaders
	compactionReadBytes = 1 << 20          // reads of at least this size come from compactions
)

// AwaitReaders waits until foreground reads have been idle for readerIdleTime, but no longer than
// maxReaderWait. The reads that a node needs for startup and for its first requests would otherwise
// queue behind the downloads of whole tables.
func (r *restoreSource) AwaitReaders(ctx context.Context) {
	const poll = readerIdleTime / 10
	var total, idle time.Duration
	for total < maxReaderWait && idle < readerIdleTime {
		before := r.reads.Load()
		select {
		case <-time.After(poll):
		case <-ctx.Done():
			return
		}
		total += poll
		idle += poll
		if r.inFlight.Load() > 0 || r.reads.Load() != before {
			idle = 0
		}
	}
}

// Done ends the restore, once the engine has all SSTables.
func (r *restoreSource) Done() error { return os.Remove(filepath.Join(r.dir, restoreName)) }

func (r *restoreSource) file(name string) (*File, error) {
	f := r.files[name]
	if f == nil {
		return nil, r.corruptError(name, "the file is in neither the data directory nor the backup")
	}
	if f.Object == "" {
		return nil, r.corruptError(name, "the file was unreadable when the backup was taken")
	}
	return f, nil
}

// translateError converts a *corruptionError into an *lsm.CorruptError. If the part is missing as
// well as the object, the whole backup was pruned or the store is not mounted. That does not prove
// the file corrupt, so translateError returns tier.ErrAway instead.
func (r *restoreSource) translateError(ctx context.Context, f *File, err error) error {
	corrupt, ok := errors.AsType[*corruptionError](err)
	if !ok {
		return err
	}

	moment := r.Part.Moment.Format(time.RFC3339)
	if corrupt.reason == reasonMissing {
		_, err := r.store.Size(ctx, partName(r.Part.Moment, r.Part.Node))
		if errors.Is(err, tier.ErrNotFound) {
			return fmt.Errorf("%w: the backup of %s is missing; check that it was not pruned and "+
				"that the store's disk is mounted", tier.ErrAway, moment)
		}
		if err != nil {
			return err
		}
	}
	return r.corruptError(f.Name, fmt.Sprintf("in the backup of %s, %s: %s", moment, f.Object,
		corrupt.reason))
}

func (r *restoreSource) corruptError(name, reason string) error {
	return &lsm.CorruptError{File: filepath.Join(r.dir, name), Offset: -1, Reason: reason}
}
