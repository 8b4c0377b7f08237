// Package offheap allocates memory outside the Go heap. The garbage collector neither scans this
// memory nor counts it toward the heap goal, so a large allocation does not allow an equal amount
// of garbage to accumulate. The memtables and the block cache, which make up nearly all of a
// database's memory, are allocated here. The package is not part of the stable API; applications
// use [kvd/lsm].
//
// The memory must not contain Go pointers. Before calling [Memory.Free], the caller must ensure
// that no goroutine still uses it. An access after Free can crash the process.
package offheap
