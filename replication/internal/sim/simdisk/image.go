package simdisk

import "slices"

// Image is a snapshot of a volume. Unlike a backup, it includes the number of the disk.
type Image struct {
	number  uint64
	pairs   Pairs
	reserve reserveFile
}

// Snapshot returns an image of what is durable.
func (d *Disk) Snapshot() Image { return Image{d.Number, slices.Clone(d.Durable), d.reserve} }

// Revert replaces the contents of the disk with an image.
func (d *Disk) Revert(to Image) {
	d.Number = to.number
	d.Durable = slices.Clone(to.pairs)
	d.Live = slices.Clone(to.pairs)
	d.Log = nil
	d.reserve = to.reserve
}
