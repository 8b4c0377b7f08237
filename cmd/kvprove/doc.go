// Kvprove runs the randomized tests that search for lost or incorrect data, for a given time, and
// reports what they covered:
//
//	go run ./cmd/kvprove -budget=2h       # all suites, for two hours
//	go run ./cmd/kvprove -only=crash      # one suite
//	go run ./cmd/kvprove -museum          # check that the tests catch every seeded bug
//
// Run it in the root of the source tree. It requires the go command.
//
// Each suite (see parts.go) is a test that has fixed seeds under go test. Kvprove gives it new
// ones through -budget and KVD_TEST_SEED. Suites print counters ("proof: recoveries 123"), which
// kvprove sums. With -record, it saves the results in cmd/kvprove/results, which git ignores.
//
// # Methods
//
//   - Crash testing: an in-memory file system loses power at every file operation, and again during
//     recovery. Every synced write must survive.
//   - Fault injection: every file operation fails with every kind of fault, both once and
//     permanently. The engine must report the error and lose no acknowledged write.
//   - Corruption testing: every block of every file is altered, truncated or removed. The engine
//     must report the corruption and never return wrong data.
//   - Metamorphic testing: one random sequence of operations runs with many sets of options. All
//     results must match an in-memory model. A failing sequence is reduced to a minimal one.
//   - Deterministic simulation: whole clusters run in simulated time with crashes, network
//     partitions, lost disks and clock skew. A seed reproduces a run exactly.
//   - Linearizability checking: Porcupine checks histories of conditional writes, including those
//     sent through the Redis, memcached and HTTP front ends.
//   - Process testing: real nodes are killed, paused, isolated and given full disks under load.
//   - Fuzzing: every decoder has a fuzz target.
//
// guarantees.md names the tests of each guarantee, and failure-modes.md those that guard against
// the known failures of other engines.
//
// Some randomized tests are extended with go test directly:
//
//	go test ./replication/internal/member/topology -run TestUsersSimulation -users.seeds=500
//	go test ./replication/internal/linear/txnmodel -schedules=1000000
//	go test -tags fewpartitions ./replication/internal/member/topology \
//		-run TestRecoveriesUnderLoad -budget=10m
//	go test -tags fewpartitions ./replication/internal/linear -run TestTransactionSimulation \
//		-sim.seeds=20000
//	go test ./cmd/kvd/internal/systemtest -run TestProcessDeaths -kills=100
//
// Add -timeout=0 to a run that may exceed ten minutes.
//
// # Seeded bugs
//
// The directory museum holds deliberate bugs as patches (see seeded_bug.go). With -museum, kvprove
// applies each patch through go test -overlay, which leaves the source tree unchanged, and runs the
// tests that must catch it. A bug that survives shows a gap in the tests. A patch that no longer
// applies is reported and must be updated or removed. The report names the assertion that has
// caught a bug, and a patch can require a certain one.
package main
