package kv

// Durability selects when a write is acknowledged. The zero value, [Sync], is the safest. Writes
// are ordered and atomic at every durability level.
type Durability uint8

const (
	// Sync acknowledges a write after the WAL has been synced with fdatasync. The write survives
	// power loss. Concurrent writers share one sync.
	Sync Durability = iota
	// Async acknowledges a write after passing it to the operating system. The write survives a
	// process crash. Concurrent writers share one system call. A power loss may lose all writes
	// since the last Sync write or memtable flush, however long ago that was. To bound the loss,
	// periodically apply an empty batch with Sync.
	Async
	// NoSync acknowledges a write once it is in the WAL buffer, which is passed to the operating
	// system within 5 ms. The write survives a clean Close. A process crash may lose the last few
	// milliseconds of writes, and a power loss may lose as much as with Async.
	NoSync
)
