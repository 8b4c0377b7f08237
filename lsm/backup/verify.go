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

// Damage is a file of a part that is not what it was.
type Damage struct {
	File   File
	Reason string

	// Of a table of which something can be read: what cannot, in the order of the keys, and how
	// many entries that are. There may be none: readers need more than entries.
	Lost        []KeyRange
	LostEntries uint64
	IsReadable  bool
}

// KeyRange is all keys from From to To, both inclusive.
type KeyRange struct{ From, To []byte }

// Verify reads all that a part needs and compares it with its hashes. The next Save of the node
// sends again what is damaged in the store. The error is for what keeps it from looking.
//
// The list of files is read from the store as well, so p may come from [List]. show may be nil.
func Verify(ctx context.Context, s tier.Store, p *Part, show *Progress) ([]Damage, error) {
	var found []Damage
	name := partName(p.Moment, p.Node)
	switch stored, err := loadPart(ctx, s, p.Moment, p.Node); {
	case err == nil:
		p = &stored
	case len(p.Files) > 0 && (errors.Is(err, errDamaged) || errors.Is(err, tier.ErrNotFound)):
		// The caller knows the files, but a restore from the store alone would not.
		found = append(found, Damage{File: File{Name: path.Base(name), Object: name},
			Reason: err.Error()})
	default:
		return nil, err
	}
	show = cmp.Or(show, new(Progress))
	var mu sync.Mutex
	err := p.each(ctx, show, anyFile, func(ctx context.Context, f *File) error {
		d, err := verify(ctx, s, f, show)
		if d.Reason != "" {
			mu.Lock()
			defer mu.Unlock()
			found = append(found, d)
		}
		return err
	})
	return found, err
}

// checkObjects fails if a file of the part is missing, has another size or is archived. It takes
// one listing, and one more request for each file that the listing casts doubt on.
func (p *Part) checkObjects(ctx context.Context, s tier.Store) error {
	there, err := listObjects(ctx, s, nodePrefix(p.Node))
	if err != nil {
		return err
	}
	for i := range p.Files {
		f := &p.Files[i]
		if f.Object == "" {
			continue // it could not be read when the backup was made
		}
		o, ok := findObject(there, f.Object)
		if !ok || o.Archived {
			if o.Size, err = sizeOf(ctx, s, f.Object); err != nil {
				return damageOf(f, err)
			}
		}
		if o.Size != f.Bytes {
			return &damageError{f, "the object has another size than was saved"}
		}
	}
	return nil
}

func verify(ctx context.Context, s tier.Store, f *File, show *Progress) (d Damage, err error) {
	d.File = *f
	err = twice(show, func(show *Progress) error { return fetch(ctx, s, f, io.Discard, show) })
	if damage, ok := errors.AsType[*damageError](err); ok {
		d.Reason, err = damage.reason, nil
		if d.Reason == otherBytes { // else the next Save sees it
			if failed := putMark(ctx, s, damageMark(f.Object)); failed != nil {
				d.Reason += "; later backups use it, too, for it cannot be marked: " +
					failed.Error()
			}
		}
	} else if err == nil && f.Damaged != "" {
		d.Reason = "it was damaged on the disk when it was saved: " + f.Damaged
	}
	if err == nil && d.Reason != "" {
		err = d.narrow(ctx, s)
	}
	return d, err
}

// narrow reads what is left of a damaged table, to tell which keys are not.
func (d *Damage) narrow(ctx context.Context, s tier.Store) error {
	f := &d.File
	num, numErr := strconv.ParseUint(strings.TrimSuffix(f.Name, ".sst"), 10, 64)
	uid, uidErr := strconv.ParseUint(f.UID, 16, 64)
	if f.Object == "" {
		return nil
	}
	size, err := sizeOf(ctx, s, f.Object)
	if errors.Is(err, tier.ErrNotFound) || numErr != nil || uidErr != nil {
		return nil // all of it is lost, or it is no table
	}
	if err != nil {
		return err
	}
	r, err := sstable.NewSalvager(objectReader{ctx, s, f.Object}, size,
		sstable.ID{Num: num, UID: uid}, nil, d.lose)
	if err == nil {
		for r.Next() {
		}
		err = r.Err()
	}
	if _, isDamage := errors.AsType[*sstable.CorruptError](err); isDamage {
		d.Lost = nil
		return nil
	}
	if err != nil {
		return err
	}
	d.IsReadable, d.LostEntries = true, f.Entries-min(r.Found(), f.Entries)
	return nil
}

// lose takes in a stretch that cannot be read. An open end is that of the table.
func (d *Damage) lose(l sstable.Lost) {
	if l.From == nil {
		l.From = d.File.From
	}
	if l.To == nil {
		l.To = d.File.To
	}
	d.Lost = append(d.Lost, KeyRange{l.From, l.To})
}

// objectReader is an object as the engine reads files.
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
