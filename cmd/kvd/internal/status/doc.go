// Package status is the model behind "kvd status", "kvd health", the metrics, the readiness probe
// and the web page. A [Node] is the status of one node, and a [Cluster] combines the status of all
// members with the ring and the membership. The checks in this package derive a list of [Issue]
// values from them, each with a severity and a suggested fix. The checks do no I/O, so tests can
// apply them to constructed values.
//
// # Health
//
// "kvd health" reports a cluster as verified only if all of these conditions hold:
//
//   - Every node that responded has served the quorum read.
//   - No clock is skewed.
//   - No node that is catching up needs data from a node that is down.
//   - For every partition, a majority of the replicas has reported that it can read and write.
//
// The command waits at most half of --timeout for a node that does not respond. Three conditions
// usually clear quickly: pending hints, a change of voters, and the first anti-entropy round after
// an outage. The command waits up to two seconds for them to clear before it reports them.
//
// An incomplete backup is not reported while all missing members are still uploading. The loss of a
// partition's only replica is reported if a node starts with an empty disk and a running peer knows
// that it had another.
//
// Scripts wait until there is no issue. An issue is therefore something that is failing, is in
// progress, or will fail unless the operator acts. Advice on a configuration that can work
// indefinitely is a [Notice].
//
// These issues are always warnings:
//
//   - The disk space for new data is below 20% of the data size, or below 1.5 GB (20% of a smaller
//     disk). Once the data takes more space than is left, a disk that is expected to fill within a
//     day is also reported.
//   - A node has refused a client in the last ten seconds for lack of capacity, or all its TCP
//     connections are taken.
//   - Bloom filters and indexes take more than 20% of a node's memory.
//   - Rebalancing is running, paused or stuck, or partitions have too few replicas.
//   - SSTables cannot move to the object store.
//   - All replicas of a partition are in one named zone, although the cluster has several.
//   - A backup failed or is incomplete, or the schedule is suspended.
//   - A certificate expires within 30 days.
//   - A node has been slow for a minute and still is, with a latency of at least one second.
//
// These conditions cause a notice, which affects neither the exit code nor /readyz, and is in
// the JSON field "notices":
//
//   - One port requires credentials, but another port serves the same data without any.
//   - A port has a network address, and authentication is disabled.
//   - The node has object store credentials, but neither --backup-allow nor authentication.
//   - A shared secret is set but ignored.
//   - An unencrypted network port accepts tokens or passwords.
//   - Only some members have a zone, all have the same, or a small zone stores at least twice its
//     share.
//   - The backup location has several histories.
//   - A node is slow, but does not meet the thresholds of the warning.
//
// # Catching up
//
// After a restart, a lost connection to a running peer, a pause of at least three seconds, or a
// full or stalled disk, a node verifies each partition against every running replica, for all
// bucket types. Both sides of a network partition do so. A write that a replica misses without such
// an outage, for example under overload, leaves a hint. The progress refers to partitions until the
// node knows how many keys its peers store, and then to keys.
//
// # Readiness
//
// The check caught-up covers only the first catch-up after the node starts:
//
//   - A node with an empty or restored disk passes when it has its data and can vote. If peers are
//     down, it passes with the data of the running peers, but not within the first ten seconds.
//   - A node that joins waits for its share of the partitions that have too few replicas, unless
//     rebalancing is paused or a source node is down.
//
// The check synced waits at most ten seconds for a node that is rebuilding its Merkle trees after a
// crash.
//
// A node that restarts with its existing disk is ready immediately. With allow-full, a node with a
// full disk skips takes-writes, and passes synced once it has reached another member.
//
// The check majority does not count unreachable members without data. A peer is unreachable after
// one to two seconds of silence if requests are waiting for it, and otherwise within seven.
//
// # Estimates
//
// Hot keys come from a sample of one request in 256. The list of large values may omit those that
// were written in a batch, or that the node read as a coordinator. The JSON field "keys" has up to
// ten keys of each kind, with "key_b64" for a key that is not text. On a standalone node, a Redis
// pipeline counts as one request.
//
// A key is hot if it received at least 2% of the node's requests in the last one to two minutes. A
// value is large if it has at least 64 KiB and was written or read in the last hour.
//
// Live keys and tombstones are counted by the first owner of each partition, so "kvd health" omits
// the partitions of members that are down. A node counts every five seconds, or as rarely as every
// ten minutes if it has many tombstones. An expired value counts as live until it is removed, and
// so can a key that was deleted on a full disk before a restart. Purging resumes about a minute
// after an unreachable member returns or is removed. The deletes that it has missed are purged
// about ten minutes after it has caught up, or three minutes in a cache. Restarts do not reset
// that grace period.
//
// A standalone node estimates its number of keys from the entry counts of the SSTables and a sample
// of the memtables. It can count an overwritten key several times, and a key with a TTL twice. A
// member scales the count in its Merkle trees, which includes tombstones, to the whole cluster.
// That estimate is less accurate during rebalancing, and absent while the node receives missing
// partitions.
package status
