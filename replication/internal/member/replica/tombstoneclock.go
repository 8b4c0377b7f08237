package replica

import (
	"encoding/binary"
	"time"
)

// GraceClock measures the grace period of tombstones. A tombstone is purged only one grace period
// after its agreement, which records that every owner had it; see tombstone.go.
//
// The clock adds up the running time of the node's incarnations, so it survives a restart, and
// unlike a wall clock it never runs ahead. A restart sets it back to its last stored reading, which
// only lengthens the period.
//
//	'm' 'q'   origin u32 | disk u64 | nanoseconds u64, all big endian
type GraceClock struct {
	origin  uint32 // the incarnation in which the clock started; it identifies the clock
	disk    uint64
	Reading time.Duration
}

var graceClockKey = []byte{MetaPrefix, 'q'}

// loadGraceClock returns the zero value if no clock is readable. Starting a new clock is always
// safe, because it only makes the grace periods begin again.
func loadGraceClock(s Store) GraceClock {
	v, err := s.Get(nil, graceClockKey)
	if err != nil || len(v) != 4+8+8 {
		return GraceClock{}
	}
	return GraceClock{origin: binary.BigEndian.Uint32(v), disk: binary.BigEndian.Uint64(v[4:]),
		Reading: time.Duration(binary.BigEndian.Uint64(v[12:]))}
}

// StartGraceClock returns the clock as of the start of the node. It must be called before any
// tombstone is checked. A restored disk gets a new clock, which invalidates its agreements, because
// the other owners may have been restored to an earlier state.
func (r *Replica) StartGraceClock(disk uint64) GraceClock {
	c := &r.tombstones.clock
	if disk == 0 || c.disk != disk {
		*c = GraceClock{origin: r.incarnation.first, disk: disk}
	}
	return *c
}

// Save stores the clock.
func (c GraceClock) Save(s Store) error {
	v := binary.BigEndian.AppendUint32(nil, c.origin)
	v = binary.BigEndian.AppendUint64(v, c.disk)
	return put(s, graceClockKey, binary.BigEndian.AppendUint64(v, uint64(c.Reading)))
}
