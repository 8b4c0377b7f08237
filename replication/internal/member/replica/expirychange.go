package replica

import (
	"kvd/lsm"
	"kvd/replication/version"
)

// changeExpiry computes the object in which the values that w has read have its expiry time; see
// version.ExpiryChange. It returns lsm.ErrNotFound if they have expired. dot and timestamp are
// those that a write would get.
func (c *change) changeExpiry(dot version.Dot, timestamp version.Stamp, w *Work) error {
	if c.stub != nil {
		return errNeedsValues
	}

	// The replica needs the values that were read. It also needs the earlier changes of their
	// expiry, which this one must outrank whatever the clocks say. Its clock shows both.
	old := version.Merge(c.old, w.Object, c.policy)
	if !descends(old.Clock, w.Seen) {
		return ErrContextAhead
	}

	// Like a delayed write, a delayed change must not undo a newer one; see ceiling.go.
	last := old.LastExpiryChange()
	if w.ceiling != 0 && last >= w.ceiling {
		return &CeilingError{Found: last}
	}

	next, ok := old.ChangeExpiry(version.ExpiryChange{Seen: w.Seen, Expires: w.Expires,
		Now: w.ChangesExpiryAt, Dot: dot, Stamp: max(timestamp, last+1)})
	if !ok {
		return lsm.ErrNotFound
	}
	return c.setResult(next, w)
}
