package cas

import (
	"bytes"
	"strconv"

	"kvd/replication/wire"
)

// Request is a read or a change of one key, and in the end its outcome. Value and Have of the
// change are not to be changed by others as long as it is under way.
type Request struct {
	IsRead bool
	Make   wire.Change
	Ends   uint64 // when the value ends, in milliseconds since 1970; 0: never
	Of     any    // whose it is

	// Generation stands in for the tombstone of a key that has no record. It must differ from all
	// its earlier values once a record of the key has been purged. A Lead sets it.
	Generation uint64

	Outcome  wire.Outcome // when it is done
	Revision uint64       // of the record that the request found: see wire.Detail
	Err      error        // why nothing was changed, or that this is not known
	// IsSent says that a record with what it changes is on its way: whoever gives it up must not
	// say that nothing was changed.
	IsSent bool
	// IsGone says that nobody waits for it any more.
	IsGone bool

	precedesLearn bool // it came before the owners were asked what they have
	sentEarlier   bool // in an earlier round
}

// Change is what a request makes of old, which has not expired, where nobody else has to agree.
// What it changes gets the place at.
func (r *Request) Change(old Record, at At) (next Record, isChanged bool) {
	next = r.apply(old, at, at.Round())
	return next, next.At != old.At
}

// apply returns the record that the request makes of old, which has not expired, under at. It is old
// if nothing changes. round is that of the holder.
func (r *Request) apply(old Record, at At, round uint64) Record {
	r.Err, r.Outcome, r.Revision = nil, wire.Outcome{}, old.Revision(r.Generation)
	if old.Exists() {
		r.Outcome.Version = uint64(old.Version)
	}
	if r.IsRead {
		r.reportValue(old)
		return old
	}
	if r.Make.If == wire.IfVersion && At(r.Make.At).Round() > round {
		r.Err = wire.ErrFuture
		return old
	}
	if !r.conditionHolds(&old) {
		r.reportValue(old)
		r.Err = &wire.ConditionError{Outcome: r.Outcome}
		return old
	}
	next := Record{At: at, Version: at, Expires: r.Ends}
	switch r.Make.Do {
	case wire.DoDelete:
		if !old.Exists() && r.Make.If != wire.IfRevision {
			return old
		}
		next.Deleted = true
		r.Outcome.Version = 0
		return next
	case wire.DoPut:
		next.Value = r.Make.Value
		r.Outcome.Version = uint64(at)
	case wire.DoAdd:
		sum, err := addToCounter(old, r.Make.By, r.Make.Canonical)
		if err != nil {
			r.Err = err
			return old
		}
		next.Value = strconv.AppendInt(nil, sum, 10)
		if r.Ends == 0 && old.Exists() {
			next.Expires = old.Expires
		}
		r.reportValue(next)
	}
	return next
}

func (r *Request) reportValue(rec Record) {
	if rec.Exists() {
		r.Outcome.Version = uint64(rec.Version)
		r.Outcome.HasValue, r.Outcome.Value, r.Outcome.Expires = true, rec.Value, rec.Expires
	}
}

func (r *Request) conditionHolds(old *Record) bool {
	switch c := &r.Make; c.If {
	case wire.IfAbsent:
		return !old.Exists()
	case wire.IfPresent:
		return old.Exists()
	case wire.IfValue:
		return old.Exists() && bytes.Equal(old.Value, c.Have)
	case wire.IfVersion:
		return r.Outcome.Version == c.At
	case wire.IfRevision:
		return r.Revision == c.At
	}
	return true
}

// addToCounter returns the sum of the number that a key has, 0 if it has none, and another one.
func addToCounter(old Record, by int64, canonical bool) (int64, error) {
	have := int64(0)
	if old.Exists() {
		var err error
		have, err = strconv.ParseInt(string(old.Value), 10, 64)
		if err != nil || canonical && strconv.FormatInt(have, 10) != string(old.Value) {
			return 0, wire.ErrNoNumber
		}
	}
	sum := have + by
	if (sum > have) != (by > 0) && by != 0 {
		return 0, wire.ErrOverflow
	}
	return sum, nil
}
