package backup

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/lsm/internal/instance"
)

// ErrNotOwner means that a store holds the backups of another database, or of another copy of this
// one. See [TakeOver].
var ErrNotOwner = errors.New("the backup location belongs to another database")

// ErrCopy is the second case of [ErrNotOwner].
var ErrCopy = fmt.Errorf("%w, a copy of this data", ErrNotOwner)

// Owner identifies the data directory that saves parts.
//
// A copy of a directory has the ID of its database, and often its scripts. If it continued the same
// history, a prune would replace the original's backups with its own, and a restore would return
// its data. No program can tell a test copy from the successor of a lost original. The history
// therefore belongs to the directory that has last added to it. The parts of any other directory
// have Part.IsCopy and form a history of their own, until a caller explicitly takes the store over.
type Owner struct {
	dir        string
	database   string
	instance   string
	since      time.Time // when the directory was created; zero if it is known to be a copy
	isMember   bool
	cluster    string
	generation uint64
}

// Owner returns the owner of the backups of the source, whose database has the given ID. For a
// checkpoint, that is the directory from which it was taken. The database may be open.
func (from *Source) Owner(database uint64) (Owner, error) {
	in, err := instance.Of(from.Dir)
	if err != nil {
		return Owner{}, fmt.Errorf("identify the data directory: %w", err)
	}

	o := Owner{dir: in.Dir, database: fmt.Sprintf("%016x", database), instance: in.ID,
		isMember: len(from.Members) > 0, cluster: from.Cluster, generation: from.Generation}
	if !from.IsCopy {
		o.since = in.Since
	}
	return o, nil
}

// Dir returns the data directory that o identifies, or "" if the source is a checkpoint of one that
// is not on this machine.
func (o Owner) Dir() string { return o.dir }

// HasSaved reports whether b has a part from o's directory.
func (o Owner) HasSaved(b *Backup) bool {
	return slices.ContainsFunc(b.Parts, func(p Part) bool { return p.Instance == o.instance })
}

// IsListed reports whether a part of o's database is among the backups, apart from those that were
// saved as a copy.
func (o Owner) IsListed(all []Backup) bool {
	return slices.ContainsFunc(all, func(b Backup) bool {
		return slices.ContainsFunc(b.Parts,
			func(p Part) bool { return p.Database == o.database && !p.IsCopy })
	})
}

// Check returns an error that wraps [ErrNotOwner] unless o owns the history of its database
// among the backups, which are in the order of [List].
func (o Owner) Check(all []Backup) error {
	var parts []Part // the readable ones, newest first
	for _, b := range slices.Backward(all) {
		for _, p := range b.Parts {
			if !p.Corrupt && !p.IsCopy {
				parts = append(parts, p)
			}
		}
	}

	// A cluster member cannot be refused beside another database, because it may have replaced the
	// member that had it.
	if len(parts) > 0 && !o.isMember && len(parts[0].Members) == 0 &&
		parts[0].Database != o.database {
		return fmt.Errorf("%w, which has saved the backup from %s", ErrNotOwner,
			parts[0].Moment.Format(time.RFC3339))
	}

	var other time.Time
	own := slices.DeleteFunc(parts, func(p Part) bool { return p.Database != o.database })
	if len(own) > 0 {
		other = o.findOtherDirectory(own)
	} else if isCopy := o.since.IsZero(); isCopy {
		other = o.findOtherGeneration(all)
	}
	if !other.IsZero() {
		return fmt.Errorf("%w, which has saved the backup from %s", ErrCopy,
			other.Format(time.RFC3339))
	}
	return nil
}

// findOtherDirectory returns the moment of a part which shows that another directory owns the
// store, or the zero time. parts are those of o's database, newest first.
func (o Owner) findOtherDirectory(parts []Part) time.Time {
	// The last part that names its directory decides.
	if i := slices.IndexFunc(parts, func(p Part) bool { return p.Instance != "" }); i >= 0 {
		if parts[i].Instance == o.instance {
			return time.Time{}
		}
		return parts[i].Moment
	}
	if o.instance == "" { // a checkpoint of a version before 2.0
		return time.Time{}
	}

	// Versions before 2.0 do not name the directory, but it must have existed at the time. A moment
	// is slightly early if a schedule has just missed it, and a member may complete a backup that
	// others have begun minutes ago.
	early := 6 * time.Second
	if o.isMember {
		early = 10 * time.Minute
	}
	oldest := parts[len(parts)-1].Moment
	if isCopy := o.since.IsZero(); isCopy || o.since.Sub(oldest) > early {
		return oldest
	}
	return time.Time{}
}

// findOtherGeneration decides for a restored member whose parts have been pruned, because the
// original cluster has replaced it. It returns the moment of the cluster's last backup if that is
// of another generation, and otherwise the zero time.
func (o Owner) findOtherGeneration(all []Backup) time.Time {
	for _, b := range slices.Backward(all) {
		if b.IsOfCopy() {
			continue
		}
		for _, c := range b.clusters() {
			if c.id != o.cluster {
				continue
			}
			if c.generation == o.generation {
				return time.Time{}
			}
			return b.Moment
		}
	}
	return time.Time{}
}

// admitsCopies reports whether the owner of the backups would keep those of a copy apart. A version
// before 2.0, whose parts name no directory, would prune and restore them as its own.
func admitsCopies(all []Backup) bool {
	for _, b := range slices.Backward(all) {
		if !b.IsOfCopy() {
			isOld := func(p Part) bool { return p.Instance == "" && !p.Corrupt }
			return !slices.ContainsFunc(b.Parts, isOld)
		}
	}
	return true
}
