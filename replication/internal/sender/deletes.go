package sender

import (
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
	"kvd/replication/version"
)

// Deletes has the timestamps of the deletes that a sender has completed recently.
//
// A put is not repeated if its key has a tombstone from after the first attempt. By the clocks
// alone, the sender's own preceding delete would be one if its coordinator is ahead. But a delete
// that has seen the put has also seen that tombstone, and so has a still later timestamp.
//
// Keys share slots, so a delete can be forgotten. That at worst makes an outcome unknown. The zero
// value is ready for use, also concurrently. A nil Deletes remembers nothing.
type Deletes struct {
	slots atomic.Pointer[[deleteSlots]deleteSlot] // allocated by the first delete
}

const deleteSlots = 4096

// deleteSlot needs no lock: the halves of two updates match no key.
type deleteSlot struct {
	stamp atomic.Uint64
	check atomic.Uint64 // the hash of the key, xor stamp
}

// note records a delete, given the body of its successful response.
func (d *Deletes) note(key, body []byte) {
	if d == nil {
		return
	}
	if d.slots.Load() == nil {
		d.slots.CompareAndSwap(nil, new([deleteSlots]deleteSlot))
	}

	response := fields.Decoder{Rest: body}
	stamp := uint64(version.StampOf(response.Field()))
	hash := xxhash.Sum64(key)
	slot := &d.slots.Load()[hash%deleteSlots]
	slot.stamp.Store(stamp)
	slot.check.Store(hash ^ stamp)
}

// stampOf returns the timestamp of the last delete of a key, or 0 if it is not known.
func (d *Deletes) stampOf(key []byte) uint64 {
	if d == nil || d.slots.Load() == nil {
		return 0
	}
	hash := xxhash.Sum64(key)
	slot := &d.slots.Load()[hash%deleteSlots]
	if stamp := slot.stamp.Load(); slot.check.Load() == hash^stamp {
		return stamp
	}
	return 0
}
