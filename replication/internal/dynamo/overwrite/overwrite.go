// Package overwrite decides how a write without a causal context replaces the values that its
// coordinator lacked. It performs no I/O. Change a rule only together with the model in its tests.
//
// Every value has a dot, its unique ID, and a clock covers the dots of the values that it has seen
// or replaced; see package version.
//
// A write without a causal context must replace all acknowledged values, but its clock at first
// covers only those that its coordinator has. Each replica therefore compares the write with the
// object that it had stored, and reports any other values in a [Finding]. A write that a quorum has
// acknowledged is on at least one replica of every majority, so the write is complete if a majority
// has found nothing. Otherwise a second round follows, in one of two forms:
//
//   - The write keeps its dot, and its clock is extended over the values with earlier timestamps.
//     Timestamps are totally ordered, so two writes never erase each other. A write that has seen
//     this one has a later timestamp, and is not affected.
//   - A value with a later timestamp is either concurrent or comes from a clock that is ahead, and
//     no node can tell which. The write is then repeated with a new dot, which no other write can
//     have covered yet. That is done only if the replica that reports the value has not seen the
//     write replaced. Otherwise the later value might be the very one that has replaced it.
//
// Second rounds are not compared with each other, so concurrent writes can remain as siblings. A
// read returns only the latest of them; see version.Sibling.IsBlind.
package overwrite

import (
	"slices"

	"kvd/replication/version"
)

// MinStep is the least by which the timestamp of a write exceeds those that it has seen. [Repeat]
// takes the highest timestamp of the first round and its findings, plus 1. Another write that has
// seen the same values must outrank the repeat, so it adds at least 2.
const MinStep = 2

// Finding is what a replica had stored beyond a write. The zero value means nothing.
type Finding struct {
	// Earlier covers the values that the write can replace with its present dot.
	Earlier version.Clock
	// All is set if the replica had a value with a later timestamp that has not seen the write. It
	// covers all values of the replica, and Newest is their latest timestamp.
	All    version.Clock
	Newest version.Stamp
}

// IsEmpty reports whether the write needs no second round on account of f.
func (f Finding) IsEmpty() bool { return len(f.Earlier) == 0 && !f.NeedsNewDot() }

// NeedsNewDot reports whether only a repeated write can replace all that f describes.
func (f Finding) NeedsNewDot() bool { return len(f.All) > 0 }

// Merge returns the union of two findings.
func (f Finding) Merge(o Finding) Finding {
	return Finding{f.Earlier.Merge(o.Earlier), f.All.Merge(o.All), max(f.Newest, o.Newest)}
}

// Compare returns what a replica's object has beyond write, which is the object that the
// coordinator has sent. It does not use the bytes of the values.
func Compare(write, stored version.Object, policy version.Policy) (f Finding) {
	order := stored.Clock.Compare(write.Clock)
	if order == version.Before || order == version.Equal || len(write.Siblings) == 0 {
		return f
	}

	own := Value(write)
	hasLater := false
	for _, s := range stored.Siblings {
		switch {
		case write.Clock.Covers(s.Dot):
			// The write replaces it already.
		case version.CompareSiblings(s, own) < 0:
			f.Earlier = f.Earlier.With(s.Dot)
		default:
			hasLater = true
		}
	}

	if !hasLater { // all stored values are earlier, and so is everything that they have replaced
		f.Earlier = stored.Clock
	}
	if policy == version.LastWriterWins { // every merge discards the earlier values
		f.Earlier = nil
	}
	if hasLater && !isReplaced(own.Dot, stored) {
		f.All = stored.Clock
		f.Newest = stored.MaxStamp()
	}
	return f
}

// IsInconclusive reports whether a replica's comparison proves nothing. That is so in a
// last-write-wins bucket if the replica has already received the write and discarded it, as when
// the write arrives twice. The value that has won may have seen the write, or may merely have a
// later timestamp. Such a replica counts like one that has not responded.
func IsInconclusive(write, stored version.Object, policy version.Policy) bool {
	return policy == version.LastWriterWins && len(write.Siblings) > 0 &&
		isReplaced(Value(write).Dot, stored)
}

// Value returns the sibling that a write has added to the object that it produced.
func Value(write version.Object) version.Sibling {
	return slices.MaxFunc(write.Siblings, version.CompareSiblings)
}

// Extend returns the object of a second round that keeps the dot.
func Extend(write version.Object, f Finding) version.Object {
	return version.Object{Clock: write.Clock.Merge(f.Earlier), Siblings: write.Siblings}
}

// Repeat returns the causal context and the timestamp of a second round with a new dot. The
// timestamp is the lowest possible, so that the write outranks nothing beyond what it has found.
func Repeat(write version.Object, f Finding) (version.Clock, version.Stamp) {
	return write.Clock.Merge(f.Earlier).Merge(f.All), max(write.MaxStamp(), f.Newest) + 1
}

// MustYield reports whether a write must not be repeated with the timestamp stamp after all,
// because a newer write has replaced it on its coordinator. The client of that write may have read
// it, and a new dot would bring it back.
func MustYield(write, stored version.Object, stamp version.Stamp) bool {
	return stored.MaxStamp() >= stamp && isReplaced(Value(write).Dot, stored)
}

// Yield returns the object of a second round for which MustYield is true. The write takes effect
// before the newer one, and so still replaces what it has found: the causal context seen of Repeat.
func Yield(stored version.Object, seen version.Clock, p version.Policy) version.Object {
	return version.Merge(stored, version.Object{Clock: seen}, p)
}

// isReplaced reports whether o has seen the value with the dot d, and no longer has it.
func isReplaced(d version.Dot, o version.Object) bool {
	return o.Clock.Covers(d) &&
		!slices.ContainsFunc(o.Siblings, func(s version.Sibling) bool { return s.Dot == d })
}
