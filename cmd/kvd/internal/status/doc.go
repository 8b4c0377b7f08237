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
// # Estimates
//
// Hot keys come from a sample of one request in 256. The list of large values may omit those that
// were written in a batch, or that the node read as a coordinator. The JSON field "keys" has up to
// ten keys of each kind, with "key_b64" for a key that is not text. On a standalone node, a Redis
// pipeline counts as one request.
//
// A standalone node estimates its number of keys from the entry counts of the SSTables and a sample
// of the memtables. It can count an overwritten key several times, and a key with a TTL twice. A
// member scales the count in its Merkle trees, which includes tombstones, to the whole cluster.
// That estimate is less accurate during rebalancing, and absent while the node receives missing
// partitions.
package status
