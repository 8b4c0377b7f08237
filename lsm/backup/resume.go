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

// restoreName is the file that says from where the tables come which a directory still lacks: a
// line of JSON, and then the part as the store has it. It is written when all else is there.
const restoreName = "RESTORE"

// unfinishedHead is the first line of it.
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

// Prepare restores everything except the SSTables, so that the database can serve requests without
// waiting for the download. Pass the result of [Unfinished.From] to [lsm.Open] as Options.Restore.
// where is the URL of s. The requirements on dir are the same as for [Restore].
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
	if err := p.checkObjects(ctx, s); err != nil { // before a node that needs them takes writes
		return err
	}
	smallest := p.smallestTable()
	err = p.forEachFile(ctx, progress, func(f *File) bool {
		return f.Name != currentName && (f.UID == "" || f == smallest)
	}, func(ctx context.Context, f *File) error { return restore(ctx, s, f, dir, progress) })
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
	err = replaceFile(filepath.Join(dir, restoreName), func(w io.Writer) error {
		_, err := w.Write(append(append(head, '\n'), list...))
		return err
	})
	return errors.Join(err, syncDir(filepath.Dir(dir)))
}

// smallestTable returns the one that Prepare fetches as well: the first versions of the engine take
// a directory without any table for an empty one. It is nil if there is none.
func (p *Part) smallestTable() (smallest *File) {
	for i := range p.Files {
		f := &p.Files[i]
		if f.UID != "" && f.Object != "" && (smallest == nil || f.Bytes < smallest.Bytes) {
			smallest = f
		}
	}
	return smallest
}

// removeOthers removes tables that have the name of one of the part, and not its content: another
// restore has left them. The engine takes a table that is there for the right one.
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
		return nil, os.Remove(name) // the node has ended when it was done, and before this
	}
	var head restoreHeader
	line, list, _ := bytes.Cut(data, []byte("\n"))
	if err := json.Unmarshal(line, &head); err != nil || head.Format < 1 {
		return nil, fmt.Errorf("%s: %w", name, errDamaged)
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
	t := &restoreSource{Unfinished: u, store: s, files: map[string]*File{}}
	for i := range u.Part.Files {
		if f := &u.Part.Files[i]; f.UID != "" {
			t.files[f.Name] = f
			t.bytes += f.Bytes
		}
	}
	return t
}

// tables are those of a part, for the engine.
type restoreSource struct {
	*Unfinished
	store tier.Store
	files map[string]*File
	bytes int64

	reads    atomic.Int64 // that have begun, in tables that are not fetched
	inFlight atomic.Int64 // of these, those that have not ended
}

func (t *restoreSource) Bytes() int64 { return t.bytes }

func (t *restoreSource) ReadAt(ctx context.Context, file string, p []byte, off int64) error {
	if len(p) < compactionReadBytes {
		t.reads.Add(1)
		t.inFlight.Add(1)
		defer t.inFlight.Add(-1)
	}
	f, err := t.file(file)
	if err != nil {
		return err
	}
	return t.translateError(ctx, f, asDamage(f, t.store.ReadAt(ctx, f.Object, p, off)))
}

func (t *restoreSource) Fetch(ctx context.Context, file string, w io.Writer) error {
	f, err := t.file(file)
	if err != nil {
		return err
	}
	return t.translateError(ctx, f, fetch(ctx, t.store, f, w, new(Progress)))
}

const (
	readerIdleTime      = time.Second      // without a read, then nobody needs more at once
	maxReaderWait       = 10 * time.Second // then nobody waits for readers
	compactionReadBytes = 1 << 20          // from then on a read is one of a merge
)

// AwaitReaders lets a node that has just been started read what it needs for that, and for requests
// that come at once: all that would wait behind whole tables.
func (t *restoreSource) AwaitReaders(ctx context.Context) {
	const poll = readerIdleTime / 10
	var total, idle time.Duration
	for total < maxReaderWait && idle < readerIdleTime {
		before := t.reads.Load()
		select {
		case <-time.After(poll):
		case <-ctx.Done():
			return
		}
		total, idle = total+poll, idle+poll
		if t.inFlight.Load() > 0 || t.reads.Load() != before {
			idle = 0
		}
	}
}

func (t *restoreSource) Done() error { return os.Remove(filepath.Join(t.dir, restoreName)) }

func (t *restoreSource) file(name string) (*File, error) {
	f := t.files[name]
	if f == nil {
		return nil, t.damage(name, "the file is in neither the data directory nor the backup")
	}
	if f.Object == "" {
		return nil, t.damage(name, "the file was unreadable when the backup was taken")
	}
	return f, nil
}

// explain makes damage of the engine's of that of a backup. Where the list of the part is gone as
// well, it is not the file that is damaged.
func (t *restoreSource) translateError(ctx context.Context, f *File, err error) error {
	damage, ok := errors.AsType[*damageError](err)
	if !ok {
		return err
	}
	moment := t.Part.Moment.Format(time.RFC3339)
	if damage.reason == reasonMissing {
		_, err := t.store.Size(ctx, partName(t.Part.Moment, t.Part.Node))
		if errors.Is(err, tier.ErrNotFound) {
			return fmt.Errorf("%w: the backup of %s is missing; check that it was not pruned and "+
				"that the store's disk is mounted", tier.ErrAway, moment)
		}
		if err != nil {
			return err
		}
	}
	return t.damage(f.Name, fmt.Sprintf("in the backup of %s, %s: %s", moment, f.Object,
		damage.reason))
}

func (t *restoreSource) damage(name, reason string) error {
	return &lsm.CorruptError{File: filepath.Join(t.dir, name), Offset: -1, Reason: reason}
}
