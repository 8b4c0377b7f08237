package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"kvd/lsm/tier"
)

const (
	// grace is how long objects stay that nothing needs any more; leftoverMax how old a file may be
	// that a part takes over from one which broke off; saveMax how long a part may take. See the
	// package.
	grace       = 7 * 24 * time.Hour
	leftoverMax = 3 * 24 * time.Hour
	saveMax     = 3 * 24 * time.Hour

	transfers = 4 // at a time: a store takes long to answer, and has room for many
)

// defaultNode is the name of a standalone database in its backups.
const defaultNode = "node"

// Source is a database to be saved. Only Dir is required.
type Source struct {
	// Dir is a checkpoint, or a database that is closed or that this process has opened read-only.
	// For a database that is open for writing, use [SaveDB].
	Dir string
	// Moment names the backup, to the second. All that was acknowledged before it is in Dir. The
	// default is the current time.
	Moment  time.Time
	Node    string   // the default is "node"
	Members []string // of the node's cluster
	Version string   // of kvd
	// Again is for an attempt after one with the same Moment that has failed. It may have written
	// its part all the same, and only the answer was lost: then that part is the result.
	Again bool
	// Tier is the object store that has tables of the database; nil if there is none. The backup
	// gets its own copy of these tables.
	Tier tier.Store
}

// Progress tells how far a transfer is. It may be read meanwhile.
type Progress struct {
	Total atomic.Int64 // bytes of all files
	Done  atomic.Int64 // of these, those in the store or compared
	Sent  atomic.Int64 // of these, those that were not there yet
}

// errMomentTaken means that a backup needs another Source.Moment.
var errMomentTaken = errors.New("there is a backup of that moment already")

// Save writes the part of a database and returns it. It does not change the directory, and fails
// with [lsm.ErrLocked] if the database is open for writing. Tables that are damaged are saved as
// they are, and say so in File.Damaged. show may be nil.
func Save(ctx context.Context, s tier.Store, from Source, show *Progress) (*Part, error) {
	start := time.Now()
	if from.Moment.IsZero() {
		from.Moment = start
	}
	p := &Part{Moment: from.Moment.UTC().Truncate(time.Second), Members: from.Members,
		Node: cmp.Or(from.Node, defaultNode), Kvd: from.Version}
	switch {
	case from.Dir == "":
		return nil, errors.New("backup: Source.Dir is empty")
	case p.Node == "." || p.Node == "..":
		return nil, fmt.Errorf("backup: Source.Node must not be %q", p.Node)
	case p.Moment.Year() < 1 || p.Moment.Year() > 9999:
		return nil, fmt.Errorf("backup: Source.Moment %v is out of range", p.Moment)
	}
	src, err := openSource(from.Dir, from.Tier)
	if err != nil {
		return nil, err
	}
	defer src.close()
	p.Database, p.Whose = fmt.Sprintf("%016x", src.layout.DatabaseID), uint64(src.layout.Whose)
	marks, err := pruned(ctx, s)
	if err != nil {
		return nil, err
	}
	if _, isMarked := marks[momentName(p.Moment)]; isMarked { // the part would never be listed
		return nil, fmt.Errorf("%w, which is pruned: %s", errMomentTaken, p.Moment)
	}
	if made, err := findPart(ctx, s, p, from.Again); made != nil || err != nil {
		return made, err
	}
	u := &upload{store: s, source: src, prefix: nodePrefix(p.Node),
		show: cmp.Or(show, new(Progress))}
	if err := u.look(ctx, p, marks); err != nil {
		return nil, err
	}
	if p.Files, err = u.saveFiles(ctx); err != nil {
		return nil, err
	}
	if err := src.checkUnchanged(); err != nil {
		return nil, err
	}
	if err := commit(ctx, s, p, start); err != nil {
		return nil, err
	}
	return p, nil
}

// findPart returns nil and no error if the name of p is free. With again, it returns the part that
// an earlier attempt has written under that name.
func findPart(ctx context.Context, s tier.Store, p *Part, again bool) (*Part, error) {
	switch _, err := sizeOf(ctx, s, partName(p.Moment, p.Node)); {
	case errors.Is(err, tier.ErrNotFound):
		return nil, nil
	case err != nil:
		return nil, err
	case again:
		made, err := loadPart(ctx, s, p.Moment, p.Node)
		if err != nil {
			return nil, err
		}
		if made.Database == p.Database {
			if err := made.checkObjects(ctx, s); err != nil {
				return nil, err
			}
			return &made, nil
		}
	}
	return nil, fmt.Errorf("%w: %s", errMomentTaken, p.Moment)
}

// commit checks that the store still has all files, and then writes the index entry and the part.
func commit(ctx context.Context, s tier.Store, p *Part, start time.Time) error {
	data, err := p.encode()
	if err != nil {
		return err
	}
	if err := putMark(ctx, s, indexName(p.Moment, p.Node)); err != nil {
		return err
	}
	if err := p.checkObjects(ctx, s); err != nil {
		return err
	}
	if took := time.Since(start); took > saveMax {
		return fmt.Errorf("the backup took %v, and some of what it needs may be gone by now: "+
			"start it again, it goes on with what was sent", took.Round(time.Minute))
	}
	return putSmall(ctx, s, partName(p.Moment, p.Node), data)
}
