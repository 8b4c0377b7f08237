// Chart generates the charts in docs/images, and the README's sentence on the throughput of a
// cluster, from the tables in docs/benchmarks.md. After changing those tables, run it in the root
// of the repository:
//
//	go run ./bench/chart
//
// A test fails if a committed chart or the README differs from the tables.
package main
