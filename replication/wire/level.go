package wire

import (
	"fmt"

	"kvd/replication/ring"
)

// The level byte of a request also carries Op.Sloppy, because the flags byte is full. A key has at
// most ring.MaxReplicas owners, so the numbers that this takes are levels that nobody can meet.
const (
	sloppyLevels = 224 // plus the level
	sloppyAll    = 254
)

// ErrStrictAndSloppy rejects a request that asks for both kinds of quorum.
var ErrStrictAndSloppy = fmt.Errorf("%w: a quorum cannot be both strict and sloppy", ErrBadRequest)

// levelByte encodes Level and Sloppy. A number of replicas without an encoding becomes the highest
// that has one, which no cluster can meet either.
func (o *Op) levelByte() byte {
	switch {
	case o.Sloppy && o.Level == ring.All:
		return sloppyAll
	case o.Sloppy:
		return sloppyLevels + min(byte(o.Level), sloppyAll-sloppyLevels-1)
	case o.Level == ring.All:
		return byte(ring.All)
	}
	return min(byte(o.Level), sloppyLevels-1)
}

// level reads the level byte, which follows the flags.
func (d *Decoder) level(o *Op) {
	b := d.Byte()
	o.Level = ring.Level(b)
	o.Sloppy = b >= sloppyLevels && b <= sloppyAll
	if b == sloppyAll {
		o.Level = ring.All
	} else if o.Sloppy {
		o.Level -= sloppyLevels
	}
}
