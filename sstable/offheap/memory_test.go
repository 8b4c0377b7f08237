package offheap

import (
	"errors"
	"math"
	"sync/atomic"
	"syscall"
	"testing"
	"unsafe"
)

// A 64-bit atomic operation on an unaligned word panics on 32-bit platforms.
func TestWordsAreAligned(t *testing.T) {
	for _, mappedMin := range []int64{0, math.MaxInt64} {
		for bytes := int64(1); bytes < 1<<20; bytes += 1 + bytes/8 {
			m, err := Alloc(bytes, mappedMin)
			if err != nil {
				t.Fatal(err)
			}
			if at := uintptr(unsafe.Pointer(&m.Words[0])); at%64 != 0 || int64(len(m.Bytes)) < bytes {
				t.Fatalf("Alloc(%d, %d) returned %d bytes at %#x", bytes, mappedMin, len(m.Bytes), at)
			}
			if got := atomic.AddUint64(&m.Words[len(m.Words)-1], 1<<40); got != 1<<40 {
				t.Fatalf("Alloc(%d, %d): the last word was not zero", bytes, mappedMin)
			}
			m.Free()
		}
	}
}

func TestSizeBeyondTheAddressSpaceIsAnError(t *testing.T) {
	sizes := []int64{1<<62 + 4096, math.MaxInt64}
	if math.MaxInt == math.MaxInt32 {
		sizes = append(sizes, 1<<31-1, 1<<31, 1<<32+4096) // as an int, the last is 4096
	}
	for _, bytes := range sizes {
		before := Mapped()
		if _, err := Alloc(bytes, 0); !errors.Is(err, syscall.ENOMEM) || Mapped() != before {
			t.Errorf("Alloc(%d) mapped %d bytes and returned %v, want ENOMEM", bytes, Mapped()-before, err)
		}
	}
}
