// Package uring makes durable writes through Linux's io_uring, so that the calling goroutine waits
// in Go's network poller instead of in a system call.
//
// A blocking system call keeps its processor until the runtime's monitor thread takes it away, and
// makes that thread wake every 20 µs. In a process with one processor and hundreds of syncs per
// second, this delays all other goroutines and costs nearly as much CPU time as the syncs.
package uring
