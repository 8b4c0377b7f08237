package version

import (
	"slices"

	"kvd/replication/fields"
)

// Context is a decoded causal context: the writes that the next write of a client replaces. Those
// are the dots that Clock covers, except for Unread.
//
// The context of a read is just a clock. That of a write must cover the write, but not the siblings
// beside it, which its client has never read. No clock can say that, because an entry also covers
// the earlier dots of its actor. For example, if the write A:7 leaves the sibling A:5, its context
// is the clock {A:7} without A:5. Any other dot of that clock has been replaced already, so a
// context does not grow however often a client passes it on.
type Context struct {
	Clock  Clock
	Unread []Dot // sorted, and covered by Clock
}

// Covers reports whether a write with the context replaces the write d.
func (c Context) Covers(d Dot) bool {
	_, isUnread := slices.BinarySearchFunc(c.Unread, d, compareDots)
	return c.Clock.Covers(d) && !isUnread
}

// indexOf returns the position of an actor that the clock has.
func (c Clock) indexOf(a Actor) int {
	at, _ := slices.BinarySearchFunc(c, Dot{Actor: a}, compareDots)
	return at
}

// IsAheadOf reports whether o cannot record all that the context covers. In the example above, that
// is so if o has not seen A:5: its clock would claim that A:5 has been replaced if it covered A:7.
func (c Context) IsAheadOf(o Object) bool {
	return slices.ContainsFunc(c.Unread, func(d Dot) bool {
		return !o.Clock.Covers(d) && c.Clock.Covers(Dot{d.Actor, d.Seq + 1})
	})
}

// Without returns o without the writes that c covers. If c is ahead of o, the clock of the result
// stops short of each unread sibling that o has not seen.
func (o Object) Without(c Context) Object {
	seen := slices.Clone(c.Clock)
	for _, d := range c.Unread {
		if at := c.Clock.indexOf(d.Actor); !o.Clock.Covers(d) {
			seen[at].Seq = min(seen[at].Seq, d.Seq-1)
		}
	}
	seen = slices.DeleteFunc(seen, func(d Dot) bool { return d.Seq == 0 })

	isCovered := func(s Sibling) bool { return c.Covers(s.Dot) }
	return Object{o.Clock.Merge(seen), slices.DeleteFunc(slices.Clone(o.Siblings), isCovered)}
}

// Markers returns the markers that a write with the timestamp now must add to o, which is a result
// of [Object.Without]. Where the clock of o stops short, they void the last dot that c covers,
// which may be the client's previous write. The values between that dot and the unread sibling need
// none: the object of that write records that they have been replaced.
//
// Half of MaxMarkers is left to repeated writes. Beyond that, the previous write stays a sibling
// until the client writes again; see [Context.After].
func (c Context) Markers(o Object, now Stamp) (markers Clock) {
	capacity := MaxMarkers/2 - len(o.Clock.Markers())
	for _, d := range c.Clock {
		if !o.Clock.Covers(d) && c.Covers(d) && len(markers) < capacity {
			markers = markers.With(markerOfDot(d, now))
		}
	}
	return markers
}

// After returns the context of the write own, which had the context c and has produced o. The
// context covers the tombstones of other clients too: they hide no value, and would otherwise pile
// up. The exception is one that follows an unread value of the same actor, because a coordinator
// that lacks that value could not replace it. A purged value is unread like any other, because
// another replica may have extended its expiry; see mergeCopies.
func (c Context) After(o Object, own Dot) Context {
	next := Context{Clock: o.Clock}
	for _, s := range o.Siblings {
		isEarlier := func(d Dot) bool { return d.Actor == s.Dot.Actor && d.Seq < s.Dot.Seq }
		if s.Dot != own && (!s.Tombstone || slices.ContainsFunc(next.Unread, isEarlier)) {
			next.Unread = append(next.Unread, s.Dot)
		}
	}
	if !c.IsAheadOf(o) {
		return next
	}

	// The clock of o lacks a part of what the client has replaced, which the context must keep.
	unseen := slices.DeleteFunc(slices.Clone(c.Unread), o.Clock.Covers)
	if len(next.Unread)+len(unseen) <= MaxMergedSiblings {
		next.Clock = o.Clock.Merge(c.Clock)
		next.Unread = append(next.Unread, unseen...)
		slices.SortFunc(next.Unread, compareDots)
	}
	return next
}

// HasTombstoneAfter reports whether o has a tombstone that c does not cover, with a later
// timestamp than the given one.
func (o Object) HasTombstoneAfter(stamp uint64, c Context) bool {
	return slices.ContainsFunc(o.Siblings, func(s Sibling) bool {
		return s.Tombstone && uint64(s.Stamp) > stamp && !c.Covers(s.Dot)
	})
}

// StampOf returns the timestamp in the encoded context of a cluster, or 0 for any other. After a
// write, it is that of the write. Unlike [ParseContext], it verifies and allocates nothing.
func StampOf(context []byte) Stamp {
	d := fields.Decoder{Rest: context}
	if format := d.Byte(); format != contextFormat && format != unreadFormat {
		return 0
	}
	for n := d.Uvarint(); n > 0 && d.Reason == ""; n-- {
		d.Fixed64()
		d.Uvarint()
	}
	return Stamp(d.Uvarint())
}
