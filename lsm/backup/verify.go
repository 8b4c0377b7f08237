package backup

import (
	"cmp"
	"context"
	"errors"
	"io"
	"path"
	"strconv"
	"strings"
	"sync"

	"kvd/lsm/tier"
	"kvd/sstable"
)

// Damage describes a corrupt or missing file of a part.
type Damage struct {
	File   File
	Reason string

	// For a partly readable SSTable, IsReadable is true, Lost lists the unreadable key ranges in
	// order, and LostEntries counts their entries. Lost is empty if only metadata is corrupt.
	Lost        []KeyRange
	LostEntries uint64
	IsReadable  bool
}

// KeyRange is the range of keys from From to To, inclusive.
type KeyRange struct{ From, To []byte }

// Verify reads every file of a part, which is one node's share of a backup, and checks it against
// its hash. The node's next [Save] uploads again any file that is corrupt in the store. An error
// means that verification could not finish.
//
// Verify reads the file list from the store, so p may come from [List]. progress may be nil.
func Verify(ctx context.Context, s tier.Store, p *Part, progress *Progress) ([]Damage, error) {
	var found []Damage
	name := partName(p.Moment, p.Node)
	switch stored, err := loadPart(ctx, s, p.Moment, p.Node); {
	case err == nil:
		p = &stored
	case len(p.Files) > 0 && (errors.Is(err, errCorrupt) || errors.Is(err, tier.ErrNotFound)):
		// The caller knows the files, but a restore from the store alone would not.
		found = append(found, Damage{File: File{Name: path.Base(name), Object: name},
			Reason: err.Error()})
	default:
		return nil, err
	}

	progress = cmp.Or(progress, new(Progress))
	var mu sync.Mutex
	err := p.forEachFile(ctx, progress, anyFile, func(ctx context.Context, f *File) error {
		d, err := verify(ctx, s, f, progress)
		if d.Reason != "" {
			mu.Lock()
			defer mu.Unlock()
			found = append(found, d)
		}
		return err
	})
	return found, err
}

// checkObjects fails if an object of the part is missing, has the wrong size or is archived. It
// needs one listing, plus one request for each object that the listing omits or shows as archived.
func (p *Part) checkObjects(ctx context.Context, s tier.Store) error {
	listed, err := listObjects(ctx, s, nodePrefix(p.Node))
	if err != nil {
		return err
	}

	for i := range p.Files {
		f := &p.Files[i]
		if f.Object == "" {
			continue // the file was unreadable during the backup
		}

		// An archived object may be readable through a temporary copy, which a listing does not
		// show.
		o, ok := findObject(listed, f.Object)
		if !ok || o.Archived {
			o.Size, err = sizeOf(ctx, s, f.Object)
			if err != nil {
				return asCorruption(f, err)
			}
		}

		if o.Size != f.Bytes {
			return &corruptionError{f, "the object has the wrong size"}
		}
	}

	return nil
}

// verify checks one file. d.Reason is empty if the file is intact.
func verify(ctx context.Context, s tier.Store, f *File, progress *Progress) (d Damage, err error) {
	d.File = *f
	err = retryOnCorruption(progress, func(progress *Progress) error {
		return fetch(ctx, s, f, io.Discard, progress)
	})

	if corrupt, ok := errors.AsType[*corruptionError](err); ok {
		d.Reason = corrupt.reason
		err = nil
		if d.Reason == reasonChecksum { // Save detects missing and truncated objects itself
			if failed := putMark(ctx, s, corruptMark(f.Object)); failed != nil {
				d.Reason += "; cannot mark it as corrupt, so later backups will reuse it: " +
					failed.Error()
			}
		}
	} else if err == nil && f.Corruption != "" {
		d.Reason = "the file was already corrupt when the backup was taken: " + f.Corruption
	}

	if err == nil && d.Reason != "" {
		err = d.findLostRanges(ctx, s)
	}
	return d, err
}

// findLostRanges salvages a corrupt SSTable to determine which key ranges are unreadable. It sets
// d.Lost, d.LostEntries and d.IsReadable, unless nothing can be read.
func (d *Damage) findLostRanges(ctx context.Context, s tier.Store) error {
	f := &d.File
	// Only an SSTable has a number as its name, and a UID. Other files fail to parse; see below.
	num, numErr := strconv.ParseUint(strings.TrimSuffix(f.Name, ".sst"), 10, 64)
	uid, uidErr := strconv.ParseUint(f.UID, 16, 64)
	if f.Object == "" {
		return nil
	}

	size, err := sizeOf(ctx, s, f.Object)
	if errors.Is(err, tier.ErrNotFound) || numErr != nil || uidErr != nil {
		return nil // the whole file is lost, or it is not an SSTable
	}
	if err != nil {
		return err
	}

	r, err := sstable.NewSalvager(objectReader{ctx, s, f.Object}, size,
		sstable.ID{Num: num, UID: uid}, nil, d.addLostRange)
	if err == nil {
		for r.Next() {
			// The salvager calls addLostRange for each range that it has to skip.
		}
		err = r.Err()
	}

	if _, isCorrupt := errors.AsType[*sstable.CorruptError](err); isCorrupt {
		d.Lost = nil
		return nil
	}
	if err != nil {
		return err
	}

	d.IsReadable = true
	d.LostEntries = f.Entries - min(r.Found(), f.Entries)
	return nil
}

// addLostRange records an unreadable key range. A nil bound stands for the bound of the table.
func (d *Damage) addLostRange(l sstable.Lost) {
	if l.From == nil {
		l.From = d.File.From
	}
	if l.To == nil {
		l.To = d.File.To
	}
	d.Lost = append(d.Lost, KeyRange{l.From, l.To})
}

// objectReader adapts an object to io.ReaderAt, with retries.
type objectReader struct {
	ctx   context.Context
	store tier.Store
	name  string
}

// ReadAt implements io.ReaderAt.
func (o objectReader) ReadAt(p []byte, off int64) (int, error) {
	if err := readAt(o.ctx, o.store, o.name, p, off); err != nil {
		return 0, err
	}
	return len(p), nil
}
