// Package bench generates load against a key-value store and reports throughput and latency. The
// package is not part of the stable API.
//
// # Measurement method
//
// The package follows these rules and prints a warning next to any result that violates one.
//
//   - Closed and open loops are reported separately. In a closed loop, a worker starts an
//     operation when its previous one ends. The latencies are service times, and a stall affects
//     only one operation per worker. In an open loop (Spec.Rate), operation i is scheduled at
//     start + i/rate and is timed from that moment. The latencies are response times, and a stall
//     affects every operation that was due during it.
//   - Each operation reads the clock twice. Keys and values are generated before the first
//     reading and verified after the second. BenchmarkRunner measures the remaining overhead.
//   - Percentiles come from HdrHistograms with three significant digits and a range of 1 ns to
//     1 h. Each worker buffers its samples, so recording never blocks an operation for long.
//     Percentiles are never averaged.
//   - The load generator checks itself. The result says when its goroutines waited for a
//     processor, when its timers fired late, or when it was built with the race detector.
//   - Keys and values depend only on the seed. Values compress to about half their size.
//   - A run with one worker and a fixed number of operations hashes everything that it reads. Two
//     stores that are given the same run must report the same hash.
//   - A write phase ends with Target.Settle, which waits for background work. That time is
//     reported separately and is not part of the measurement.
//
// # Keys
//
// A key is a Number in hexadecimal, 16 digits by default. The last digit is the layer: 0 for the
// loaded keys, 1 to e for keys that a run inserts between them, and f for keys that are never
// written. These are loaded key 1000 (0x3e8) and its missing neighbor:
//
//	0000000000003e80
//	0000000000003e8f
//
// # Values
//
// A value identifies its key and version, so that a reader can detect a corrupt, stale or
// misplaced value. It has a 20-byte big-endian header, and a body in a ValueFormat. A HalfRandom
// body consists of pieces of at most 100 bytes, in each of which the second half repeats the first.
// The last piece may be truncated. A JSON body is one valid document.
//
//	number 8 | version 8 | crc32c over all the other bytes 4 | body
//
// This is the 28-byte HalfRandom value of loaded key 1, version 7, seed 1 (body from byte 20):
//
//	00000000000000100000000000000007 9193bde3 0462845c0462845c
//
// # Verification
//
// With a Ledger, the runner tracks the acknowledged version of each loaded key. A read fails
// verification if it finds no value, a value older than the one acknowledged before the read
// began, or a value that was never written. A scan fails if it returns such a value, skips an
// acknowledged key, ends early, or returns keys out of order. With Spec.Unordered, only a scan that
// ends before its limit is checked for skipped keys. Result.Offence holds the first failure.
//
// If Loaded finds the keys of an earlier run, any version of them counts as acknowledged. The loss
// of a key inserted beyond the loaded ones is detected by reads but not by scans. In a verified
// run, each worker updates a disjoint set of keys, so the order of writes is known without locks.
package bench
