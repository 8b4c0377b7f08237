// Kvprove runs the randomized tests that search for lost or incorrect data, for a given time, and
// reports what they covered:
//
//	go run ./cmd/kvprove -budget=2h       # all suites, for two hours
//	go run ./cmd/kvprove -only=crash      # one suite
//	go run ./cmd/kvprove -museum          # check that the tests catch every seeded bug
//
// Run it in the root of the source tree. It requires the go command.
//
// Each suite (see parts.go) is a test that takes seconds under go test and continues with new seeds
// when it is given -budget. Suites print counters ("proof: recoveries 123"), which kvprove sums.
// With -record, it appends the sums to results/ledger.jsonl and regenerates results/ledger.md.
//
// # Seeded bugs
//
// The directory museum holds deliberate bugs as patches (see seeded_bug.go). With -museum, kvprove
// applies each patch through go test -overlay, which leaves the source tree unchanged, and runs the
// tests that must catch it. A bug that survives its time budget shows a gap in the tests. A patch
// that no longer applies is reported and must be updated or removed. With -record, kvprove writes
// the outcome to results/museum.md.
package main
