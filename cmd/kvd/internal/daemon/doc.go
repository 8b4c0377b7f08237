// Package daemon implements "kvd serve". It turns the flags into a server.Config, runs the node
// with kvd/replication/server, and attaches what an embedded node does not have: the HTTP, Redis
// and memcached front ends, the admin port with metrics, health probes and the web page, scheduled
// backups, on-demand restore, and the readiness notification for systemd.
//
// The following sections give the details behind docs/deployment.md, docs/operations.md and
// docs/monitoring.md.
//
// # Bootstrap
//
// A node with --id but without --join or --cluster bootstraps a cluster on an empty directory.
// These safeguards apply to a first node that has lost its disk:
//
//   - The first bootstrap writes the file `founded` to the --tls directory. If that file exists,
//     the node refuses to start and prints the --join command to use.
//   - If only its certificate exists, as on a read-only mount, the node waits four seconds, and
//     rejoins the cluster of any member that connects. The rejoin resumes after a restart.
//   - Otherwise the new cluster has a new random ID, so native clients of the original cluster do
//     not use it. Clients that know only this address see an empty cluster. As soon as an original
//     member connects, the node rejects all clients and logs the reason.
//
// An empty node with both --cluster and --join polls every address in both settings, and resolves
// the host names each time. If no node has data, the first node of --cluster bootstraps after the
// same wait. A stopped member that is in neither setting cannot prevent this, but it is never
// admitted to the new cluster, and its data stays intact. A node that is not listed in --cluster
// needs --advertise if its address should be a host name. A node that has a --cluster list of
// several nodes rejoins without --join after losing its disk.
//
// A member that has lost its disk accepts writes once its peers have reported its previous
// incarnation, or after ten seconds.
//
// # Shutdown
//
// After the requests in flight have finished, a member waits for up to a second until its peers
// have stopped sending it requests, so that none fails.
//
// On Linux, a Redis or memcached client that is still active has two seconds to read the last
// replies. If it does, a command without a reply was not executed, unless the drain timeout has
// expired. An idle connection closes at most half a second after its last reply. HTTP clients get
// the response to every executed request, unless they pipeline requests.
//
// # Memory
//
// A node has up to five memtables, each of which takes --memtable plus 12.5% for its index, and the
// block cache. Requests and responses get about a third of the memory, but at most 4 GiB or an
// eighth, whichever is more. Filters, indexes and garbage come next, and what remains enlarges the
// default memtables and cache; see server.Config.MemoryPlan. The node sets Go's memory limit unless
// GOMEMLIMIT is set.
//
// A request reserves its memory before it uses it. Large requests can take at most three quarters
// of the budget, and those of one user at most half. While memory is short, the node disconnects a
// client that transfers a large request or response at less than 1 MiB in five seconds.
//
// An SSTable whose filter and index do not fit keeps only a top-level index in memory. Their pages
// have priority in three quarters of the block cache. Each scan and each compaction thread holds a
// few copies of one large value outside the request budget, however many local SSTables it merges.
// If "ulimit -v" or strict overcommit prevents the node from mapping its block cache, it logs a
// warning and uses a cache of at most 64 MiB.
//
// On a 32-bit platform, the Go heap, filters and indexes must fit in the address space that the
// memtables and the cache leave. The database fails to open if it cannot allocate a memtable, and
// runs without a block cache if it cannot allocate that.
//
// # File descriptors
//
// The node raises its soft limit to the hard limit, and divides it:
//
//   - SSTables get a quarter. A large database has about 16,000 SSTables per TB.
//   - The WAL, files that are being written, the native protocol and object stores get a sixteenth,
//     and at least 40.
//   - TCP connections, including TLS handshakes, get the rest, as long as they fit in half of the
//     memory beyond 96 MiB; see package connlimit. Eight more are reserved for the admin port, so
//     that probes keep working.
//
// At the connection limit, a new client replaces a connection that has been idle for a second,
// preferably one that has not sent an authorized request. If the process still runs out of
// descriptors, the node keeps enough to serve reads, and refuses writes while it cannot create an
// SSTable or a WAL segment.
//
// # Disk
//
// Besides the reserve for deletes, the file reserve-ballast holds the space of up to one memtable
// and one SSTable, in case another program fills the volume. On less than 4 GiB, a node uses
// smaller memtables and SSTables, so the reserve of a 400 MiB volume is 46 MiB. A member's Merkle
// trees take up to 6 MiB. Recycled WAL segments are released when the node is idle or stopped.
//
// When the space for new data falls below a quarter of the reserve, a member refuses hinted
// handoff, anti-entropy, rebalancing and writes as a fallback replica. When only the reserve is
// left, it also refuses values from clients. An owner that is short of space stores no hints for
// deletes; anti-entropy delivers them later. The conversion of a standalone node pauses while less
// than 250 MB is free.
//
// A member whose disk is stalled still gossips, so it is not declared down. The others take over
// the linearizable partitions that it leads, and store hints for it. It reports the unknown outcome
// of a waiting write by that write's deadline, whereas a standalone node waits until the disk
// responds or the client times out.
//
// The background scrub reads 256 KiB at a time, and pauses for at least three times as long as the
// read took. On a slow disk it therefore takes longer instead of delaying requests.
//
// A scrub bypasses the page cache, and examines a file immediately when a read finds corruption. It
// repairs the manifest, CURRENT and the WAL from memory, and rewrites an SSTable if the corrupt
// blocks are intact in memory or on a second read. Any other corrupt SSTable is excluded from
// compaction until a range deletion covers it entirely.
//
// # CPU
//
// The node uses the fewest CPUs that stay at most 75% busy; see kvd/lsm/procs. It uses all CPUs
// during flushes and compactions, and when it is completely idle. On one CPU, it polls if the next
// packet is likely to arrive within 0.5 ms, unless another process needs that CPU. Both mechanisms
// are off while the machine or container has fewer than two CPUs.
//
// A member yields its CPU before it syncs the WAL, so that more writes join the group commit. It
// does so only while each commit has four or more writes, and stops if regaining the CPU takes
// milliseconds. On one CPU, it writes the WAL through io_uring, so that it can handle messages
// meanwhile. That needs Linux 5.19 and a file system that is known to honor RWF_DSYNC: ext4, XFS,
// Btrfs or F2FS. Otherwise, and where io_uring is not permitted, it uses fdatasync. Setting
// GOMAXPROCS turns all of this off.
//
// # Admin port
//
// While the node opens its database, it does not know its users yet. It then serves profiles only
// to local clients, without /debug/pprof/cmdline, and none with --secure. An error of the storage
// engine can contain a path, so /readyz quotes it only while authentication is disabled, and only
// to clients that may use the web page. Other websites that are open in a local browser cannot read
// the page or start a profile. Beyond five requests for profiles per second, requests wait.
package daemon
