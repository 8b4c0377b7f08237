// Package status is the model behind "kvd status", "kvd health", the metrics, the readiness probe
// and the web page. A [Node] is the status of one node, and a [Cluster] combines the status of all
// members with the ring and the membership. The checks in this package derive a list of [Issue]
// values from them, each with a severity and a suggested fix. The checks do no I/O, so tests can
// apply them to constructed values.
//
// Scripts wait until there is no issue. An issue is therefore something that is failing, is in
// progress, or will fail unless the operator acts. Advice on a configuration that can work
// indefinitely is a [Notice].
//
// docs/reference/health.md lists the conditions and their thresholds.
//
// The ring (wire.Ring) is one node's view of the members and of the owners, that is the replicas,
// of each partition. The membership (wire.ClusterMembers) adds the progress of rebalancing and the
// state of each member: "joining", "full", "draining", "leaving", or "lost" once an operator has
// declared it dead. A node is catching up while it receives data that it lacks, as after a disk
// loss. The voters are the members that agree on topology changes by majority.
package status
