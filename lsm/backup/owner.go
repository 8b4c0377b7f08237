package backup

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/lsm/internal/instance"
)

// ErrNotOwner means that a store holds the backups of another database, or of another copy of this
// one. Nothing has been written. See [TakeOver].
var ErrNotOwner = errors.New("the backup location belongs to another database")

// Owner identifies the data directory that saves parts.
//
// A copy of a directory has the ID of its database, and often its schedule. If it could write to
// the same store, a prune would replace the original's backups with its own, and a restore would
// return its data. No program can tell a test copy from the successor of a lost original. A store
// therefore accepts a database only from the directory that has saved it last, until a caller
// explicitly takes the store over.
type Owner struct {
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

	o := Owner{database: fmt.Sprintf("%016x", database), instance: in.ID,
		isMember: len(from.Members) > 0, cluster: from.Cluster, generation: from.Generation}
	if !from.IsCopy {
		o.since = in.Since
	}
	return o, nil
}

// maxEarlyMoment is how far the moment of a backup can precede the creation of its directory,
// because a moment is rounded down, and a schedule may begin a backup for a time that has just
// passed.
const maxEarlyMoment = 6 * time.Second

// Check returns an error that wraps [ErrNotOwner] unless o may add to the backups, which are in the
// order of [List].
func (o Owner) Check(all []Backup) error {
	var parts []Part // the readable ones, newest first
	for _, b := range slices.Backward(all) {
		for _, p := range b.Parts {
			if !p.Damaged {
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
	if p := o.findOtherCopy(parts); p != nil {
		return fmt.Errorf("%w: the backup from %s is of another copy of this data", ErrNotOwner,
			p.Moment.Format(time.RFC3339))
	}
	return nil
}

// findOtherCopy returns a part which shows that another copy of o's database or cluster owns the
// store, or nil. parts is ordered newest first.
func (o Owner) findOtherCopy(parts []Part) *Part {
	if o.instance == "" { // a checkpoint of a version before 2.0
		return nil
	}

	// The last part of the database that names its directory decides.
	for i, p := range parts {
		if p.Database == o.database && p.Instance != "" {
			if p.Instance == o.instance {
				return nil
			}
			return &parts[i]
		}
	}

	isCopy := o.since.IsZero()
	for i, p := range parts {
		// Versions before 2.0 do not name the directory, but it must have existed at the time.
		isTooEarly := isCopy || o.since.Sub(p.Moment) > maxEarlyMoment
		if p.Database == o.database && isTooEarly {
			return &parts[i]
		}
	}

	// The original cluster may have replaced this member since, and pruned its parts. The recovery
	// of a restored cluster begins a new generation, so its other members have saved nothing here.
	if i := slices.IndexFunc(parts, func(p Part) bool { return p.Cluster == o.cluster }); i >= 0 &&
		isCopy && o.cluster != "" && parts[i].Generation != o.generation {
		return &parts[i]
	}
	return nil
}
