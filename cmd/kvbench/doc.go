// Command kvbench generates load against a kvd node, a cluster or an embedded engine. It can verify
// every value that it reads, and reports its results as a table, as JSON or as HTML with charts.
//
//	kvbench fillrandom readrandom --target embedded:/tmp/db --keys 1M --durability nosync
//	kvbench ping readrandom ycsb-a --target quic://127.0.0.1:7400 --workers 64 --html report.html
//	kvbench ycsb-a --rate 20000 --duration 1m --verify
//
// Workloads run one after another on the same keys. A workload that reads first loads the keys if
// they do not exist. Stored values of another size or format cause a warning, and so does a flag
// that has no effect on the target or the workloads. Progress goes to stderr and results go to
// stdout.
//
// The workload transfer resets the balances of its accounts first, and fails if their total has
// changed afterwards.
//
// If --target is not given, kvbench uses KVD_TARGET, or the nodes at KVD_ADDR. KVD_KNOWN_NODES is
// the default for --known-nodes.
//
// On a node, all keys begin with kvbench/ or atomic/kvbench/. An embedded target is a directory
// that is empty, does not exist yet, or has a database that kvbench has created. Any other
// directory is rejected.
//
// The exit code is 0 on success, 1 if an operation or a verification failed, and 2 for a usage
// error.
package main
