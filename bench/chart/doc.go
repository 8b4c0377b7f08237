// Chart generates the figures of the README from the tables in docs/benchmarks.md: the comparison
// of storage engines, docs/images/engines.svg, and the sentence on the throughput of a cluster.
// After changing those tables, run it in the root of the repository:
//
//	go run ./bench/chart
//
// A test fails if the committed image or README differs from the tables.
package main
