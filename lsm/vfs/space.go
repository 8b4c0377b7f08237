package vfs

import "sync"

// space counts the bytes of all files of a Mem against its capacity.
type space struct {
	mu    sync.Mutex
	limit int64 // negative means unlimited
	used  int64
}

// resize accounts for a change in a file's size. It returns false, and changes nothing, if the
// growth would exceed the limit.
func (s *space) resize(from, to int64) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if to > from && s.limit >= 0 && to-from > s.limit-s.used {
		return false
	}
	s.used += to - from
	return true
}

// restore accounts for a file whose removal was undone, even if that exceeds the limit.
func (s *space) restore(bytes int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.used += bytes
}

// grow reserves the space for a write of [off, end) to a file of the given size. It returns the
// number of bytes of the write that fit.
func (s *space) grow(size, off, end int64) int {
	if end <= size {
		return int(end - off)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.limit >= 0 {
		end = min(end, size+max(s.limit-s.used, 0))
	}
	if end <= off { // the space runs out before off
		return 0
	}
	s.used += max(end-size, 0)
	return int(end - off)
}
