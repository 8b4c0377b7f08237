package sstable

import (
	"syscall"
	"testing"

	"kvd/sstable/offheap"
)

func TestCacheShrinksInALimitedAddressSpace(t *testing.T) {
	for limit, want := range map[int64]int64{1 << 30: 1 << 30, 600 << 20: 64 << 20, 20 << 20: 16 << 20, -1: 0} {
		_, got := allocCache(1<<30, func(bytes, _ int64) (m offheap.Memory, err error) {
			if bytes > limit {
				err = syscall.ENOMEM
			}
			return m, err
		})
		if got != want {
			t.Errorf("with %d bytes of address space, the cache has %d bytes, want %d", limit, got, want)
		}
	}
}
