//go:build lmdb || rocksdb

package main

// static void do_nothing(void) {}
import "C"

import (
	"iter"
	"runtime"
	"time"
	"unsafe"
)

// showCgoCost reports the cost of an empty call, which every operation of a C library includes.
func (s *session) showCgoCost() {
	const calls = 100_000
	before := processCPU()
	for range calls {
		C.do_nothing()
	}
	s.fact(factCgoCall, float64((processCPU()-before)/time.Nanosecond)/calls)
}

// addProcessors raises GOMAXPROCS, and returns its previous value.
//
// A goroutine that blocks in C keeps others from running until the Go scheduler notices. With a
// processor for each caller, only the kernel schedules them, like the threads of a C program.
func addProcessors(o settings) int {
	return runtime.GOMAXPROCS(runtime.GOMAXPROCS(0) + max(o.Writers, maxReaders))
}

// concatenated yields n pairs in batches, so that a load needs no cgo call for each pair. A batch
// is valid until the next one.
func concatenated(n int, pair pairSource) iter.Seq[[]byte] {
	const batchBytes = 256 << 10 // stays in the processor's cache
	return func(yield func([]byte) bool) {
		var batch []byte
		for i := 0; i < n; {
			for batch = batch[:0]; i < n && len(batch) < batchBytes; i++ {
				key, value := pair(i)
				batch = append(batch, key...)
				batch = append(batch, value...)
			}
			if !yield(batch) {
				return
			}
		}
	}
}

func cData(b []byte) *C.char   { return (*C.char)(unsafe.Pointer(unsafe.SliceData(b))) }
func cSize(b []byte) C.size_t  { return C.size_t(len(b)) }
func cString(s string) *C.char { return cData([]byte(s + "\x00")) }
