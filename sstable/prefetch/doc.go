// Package prefetch asks the CPU to load memory into its caches before it is needed. The package is
// not part of the stable API; applications use [kvd/lsm].
//
// Go has no prefetch intrinsic outside the runtime. An ordinary load is a poor substitute, because
// the CPU cannot retire the instructions after it until the data arrives. A prefetch instruction
// does not wait, never faults and has no effect on the program's results, so it may be applied to
// memory that another goroutine is writing. On architectures other than amd64 and arm64, the
// package does nothing.
package prefetch
