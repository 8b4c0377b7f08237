// Package observed checks what an application observes of a key that it alone writes. It knows only
// calls and their results, so the same check serves simulated clusters and real processes. The
// package is not part of the stable API.
//
// A read must return the last acknowledged write. In its place or beside it, the read may return a
// later write whose outcome is unknown. An earlier write with an unknown outcome may appear as a
// sibling, but must not replace the acknowledged one.
package observed

import (
	"fmt"
	"slices"
)

// Deleted is the value that stands for a delete.
const Deleted = ""

// Key is the history of one key, whose calls do not overlap. The zero value is a key that was never
// written. A write that was refused is not recorded, because it must have no effect.
type Key struct {
	// HasSiblings is true for a key in a siblings bucket.
	HasSiblings bool
	// HasWrongClocks is true for a key in an lww bucket whose nodes disagree on the time. A write
	// with an unknown outcome can then have a later timestamp than the writes that follow it.
	HasWrongClocks bool

	acknowledged string
	// The attempts with an unknown outcome, before and after the acknowledged write.
	earlier, later []string
}

// Acknowledged records an attempt to write value that has succeeded.
func (k *Key) Acknowledged(value string) {
	k.acknowledged = value
	// An earlier attempt with an unknown outcome may still win, so it stays in k.later.
	if k.HasWrongClocks {
		return
	}
	k.earlier = append(k.earlier, k.later...)
	k.later = nil
}

// Unknown records an attempt to write value that has timed out, or whose outcome is unknown.
func (k *Key) Unknown(value string) { k.later = append(k.later, value) }

// CheckRead returns an error if a quorum read must not return values.
func (k *Key) CheckRead(values []string) error {
	isCurrent := func(v string) bool { return v == k.acknowledged || slices.Contains(k.later, v) }
	if !isCurrent(Deleted) && !slices.ContainsFunc(values, isCurrent) {
		return fmt.Errorf("a read returned %q without the acknowledged %s", values, k.lastWrite())
	}
	for _, v := range values {
		if !isCurrent(v) && !(k.HasSiblings && slices.Contains(k.earlier, v)) {
			return fmt.Errorf("a read returned %q after the acknowledged %s", values, k.lastWrite())
		}
	}
	return nil
}

func (k *Key) lastWrite() string {
	if k.acknowledged == Deleted {
		return "delete"
	}
	return fmt.Sprintf("put of %q", k.acknowledged)
}
