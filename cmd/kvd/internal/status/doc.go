// Package status is the model behind "kvd status", "kvd health", the metrics, the readiness probe
// and the web page. A [Node] is the status of one node, and a [Cluster] combines the status of all
// members with the ring and the membership. The checks in this package derive a list of [Issue]
// values from them, each with a severity and a suggested fix. The checks do no I/O, so tests can
// apply them to constructed values.
package status
