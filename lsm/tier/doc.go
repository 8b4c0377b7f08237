// Package tier defines [Store], the object store interface that tiering and backups use, and
// implements it for a local directory. Package kvd/lsm/tier/s3 implements it for S3.
//
//	store, err := tier.OpenDir("/mnt/cold")
//	...
//	db, err := lsm.Open("data", lsm.Options{Tier: lsm.Tier{Store: store}})
//
// Objects are written once, read by byte range, and deleted only by their owner. The interface
// needs neither conditional writes nor renames, so any S3-compatible store can implement it. Stores
// are safe for concurrent use, and an object is durable when Put returns. [ErrAway] marks failures
// that are worth retrying.
//
// docs/reference/object-stores.md#tiering describes which SSTables move, and
// kvd/lsm/internal/remote the limits on requests and memory, and the timeouts.
package tier
