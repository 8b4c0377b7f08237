// Package systemtest tests real kvd processes: nodes and clusters under faults, membership changes,
// upgrades, the data of each release, and the commands of the manual. It has only
// tests. Those of nodes under resource limits are in the subpackage limits.
//
// The tests depend on wall-clock time, so they must not compete with other packages for processors.
// They are skipped unless KVD_TEST_SYSTEM=1 is set or -run selects them. The longer ones also need
// KVD_TEST_LONG=1 or -budget, and a skipped test says which.
//
// For the same reason, nothing may compile while a node runs. A test builds what it needs before it
// calls t.Parallel: until that call it runs alone, and the parallel tests resume only after every
// other test has either made that call or finished.
//
// In this directory:
//
//	KVD_TEST_SYSTEM=1 KVD_TEST_LONG=1 go test -timeout 30m
//	go test -run TestScripts/replace
//	go test -run TestClusterChaos -budget 5m
//	go test -run TestSoak -v -budget 1h -timeout 0
//	KVD_TEST_LONG=1 go test -run TestManual/tutorial.md
package systemtest
