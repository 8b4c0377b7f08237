// Package daemon implements "kvd serve". It turns the flags into a server.Config, runs the node
// with kvd/replication/server, and attaches what an embedded node does not have: the HTTP, Redis
// and memcached front ends, the admin port with metrics, health probes and the web page, scheduled
// backups, on-demand restore, and the readiness notification for systemd.
//
// docs/reference/nodes.md describes how a node bootstraps, shuts down and divides its resources.
// For the code that divides them, see server.Config.MemoryPlan, connlimit and kvd/lsm/procs.
//
// A node is either standalone or a member of a cluster. A standalone node can be converted to the
// first member of a new cluster while its process runs. A nodeDaemon therefore holds what lasts as
// long as the process, and a servedNode holds what is opened again after a conversion.
//
// # Memory
//
// After the budget for requests come filters, indexes and garbage, and what remains enlarges the
// default memtables and cache. Each scan and each compaction thread holds a few copies of one large
// value outside that budget, however many local SSTables it merges. On a 32-bit platform, the Go
// heap, filters and indexes must fit in the address space that the memtables and the cache leave.
// The database fails to open if it cannot allocate a memtable, and runs without a block cache if it
// cannot allocate that.
//
// # Disk
//
// A member's Merkle trees take up to 6 MiB, and recycled WAL segments are released when the node is
// idle or stopped. An owner that is short of space stores no hints for deletes; anti-entropy
// delivers them later. The background scrub reads 256 KiB at a time, and pauses for at least three
// times as long as the read took, so that a slow disk makes it take longer instead of delaying
// requests.
//
// # CPU
//
// The node uses the fewest CPUs that stay at most 75% busy. It uses all CPUs during flushes and
// compactions, and when it is completely idle. On one CPU, it polls if the next packet is likely to
// arrive within 0.5 ms, unless another process needs that CPU. Both mechanisms are off while the
// machine or container has fewer than two CPUs.
//
// A member yields its CPU before it syncs the WAL, so that more writes join the group commit. It
// does so only while each commit has four or more writes, and stops if regaining the CPU takes
// milliseconds. On one CPU, it writes the WAL through io_uring, so that it can handle messages
// meanwhile. That needs Linux 5.19 and a file system that is known to honor RWF_DSYNC: ext4, XFS,
// Btrfs or F2FS. Otherwise, and where io_uring is not permitted, it uses fdatasync. Setting
// GOMAXPROCS turns all of this off.
package daemon
