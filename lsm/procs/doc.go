// Package procs adjusts GOMAXPROCS to the load of a server process, to reduce the CPU cost of small
// requests. The package is not part of the stable API; applications set GOMAXPROCS.
//
//	go procs.Follow(ctx)
//	...
//	procs.Begin() // before long CPU-bound work
//	defer procs.End()
//
// A server passes each request through several goroutines. While a processor is idle, the Go
// runtime wakes a thread at nearly every handoff. Each wakeup costs two system calls, an interrupt
// on another core, tens of microseconds of spinning, and cold caches. When no processor is idle, a
// handoff is only a stack switch. [Follow] therefore measures the CPU time of the process and
// lowers GOMAXPROCS to what the load needs. For example, a server that is busy half of the time
// gets one processor.
//
// # When all processors are restored
//
//   - Long computations would block other goroutines for 10 ms, until they are preempted. Work
//     announced with [Begin] and [End] gets all processors before it starts. Periodic sampling
//     detects unannounced work within about 50 ms.
//   - A blocking system call holds its processor for 20 us or more, until the runtime reclaims it.
//     A process that reads heavily from disk therefore gets all processors.
//   - At 90% utilization, or when sampling is delayed because the processors are busy, all
//     processors are restored immediately, or at the end of a running garbage collection. Reducing
//     the number again takes 150 ms.
//
// A reduced process may spend its idle time polling ([Idle], [Polled]). Package netquic polls for
// packets on the remaining processor so that it never sleeps, which leaves the other cores to the
// kernel and to other programs.
//
// # Use in libraries
//
// GOMAXPROCS affects the whole process, so only a main program should call Follow. The kvd server
// does, and a program that embeds the engine may choose to. Without Follow, Begin and End only
// update a counter. A [Yielder] works with or without Follow. It lets background work yield its
// processor without being starved.
//
// # Background work
//
// A [Share] limits a background task to a percentage of the time, by pausing it between steps.
package procs
