package replica

import (
	"errors"
	"fmt"

	"kvd/replication/version"
	"kvd/replication/wire"
)

// ErrContextAhead means that an update has written nothing, because this replica lacks a sibling
// that the causal context names; see version.Context.IsAheadOf and Work.HasFetched.
var ErrContextAhead = errors.New("the causal context is ahead of this replica")

// ErrDeletedMeanwhile refuses the repeat of a put. Another client may have read the first attempt
// and deleted it, and the repeat would then bring the value back. But the delete may equally have
// missed that attempt, so the outcome is unknown.
var ErrDeletedMeanwhile = fmt.Errorf("%w: an attempt of the write was not confirmed; it was not "+
	"repeated, because the key has been deleted since; read the key before you write it again",
	wire.ErrInDoubt)

// IsRefusal reports whether an update has failed because of the writes that its key has had. That
// is no fault of the store.
func IsRefusal(err error) bool {
	_, isLate := err.(*CeilingError)
	return isLate || err == ErrContextAhead || err == ErrDeletedMeanwhile
}

// writeBase returns the object and the clock to which the write w applies. Normally those are the
// stored object and seen. A context with unread siblings is no clock, so it is applied here, and
// only markers remain of it: that of a repeat, and those for what the object's clock cannot cover.
func (c *change) writeBase(seen version.Clock, now version.Stamp,
	w *Work) (version.Object, version.Clock, error) {
	old := c.old
	context := version.Context{Clock: w.Seen.Writes(), Unread: w.Unread}
	switch {
	case w.FirstSent != 0 && !w.Tombstone && old.HasTombstoneAfter(w.FirstSent, context):
		return old, nil, ErrDeletedMeanwhile
	case len(w.Unread) == 0:
		return old, seen, nil
	case c.stub != nil: // the write is likely to keep a value
		return old, nil, errNeedsValues
	case !w.HasFetched && context.IsAheadOf(old):
		return old, nil, ErrContextAhead
	}

	base := version.Merge(old, w.Object, c.policy).Without(context)
	ofRepeat := w.Seen[len(context.Clock):]
	return base, ofRepeat.Merge(context.Markers(base, now)), nil
}
