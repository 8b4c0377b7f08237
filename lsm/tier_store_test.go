package lsm

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/lsm/tier"
)

// memoryStore is an object store in memory that a test can have go wrong. It holds the database to
// the rules of the interface: no name is used twice.
type memoryStore struct {
	t testing.TB
	// before, if not nil, is asked before each request, by the name of the method.
	before func(method, name string) error

	mu      sync.Mutex
	objects map[string]storedObject
	used    map[string]bool
	reads   int
	lists   int
}

type storedObject struct {
	data    []byte
	written time.Time
}

func newMemoryStore(t testing.TB) *memoryStore {
	return &memoryStore{t: t, objects: map[string]storedObject{}, used: map[string]bool{}}
}

func (s *memoryStore) recordRequest(method, name string) error {
	if s.before == nil {
		return nil
	}
	return s.before(method, name)
}

func (s *memoryStore) Put(_ context.Context, name string, r io.ReaderAt, size int64) error {
	err := s.recordRequest("Put", name)
	data, readErr := io.ReadAll(io.NewSectionReader(r, 0, size))
	if readErr != nil {
		return readErr
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.used[name] {
		s.t.Errorf("the name %s is used again", name)
	}
	s.used[name] = true
	if err != nil { // some of it may be there
		data = data[:len(data)/2]
	}
	s.objects[name] = storedObject{data, time.Now()}
	return err
}

func (s *memoryStore) ReadAt(_ context.Context, name string, p []byte, off int64) error {
	if err := s.recordRequest("ReadAt", name); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reads++
	o, ok := s.objects[name]
	if !ok {
		return fmt.Errorf("%w: %s", tier.ErrNotFound, name)
	}
	if _, err := bytes.NewReader(o.data).ReadAt(p, off); err != nil {
		return io.ErrUnexpectedEOF
	}
	return nil
}

func (s *memoryStore) Size(_ context.Context, name string) (int64, error) {
	if err := s.recordRequest("Size", name); err != nil {
		return 0, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	o, ok := s.objects[name]
	if !ok {
		return 0, fmt.Errorf("%w: %s", tier.ErrNotFound, name)
	}
	return int64(len(o.data)), nil
}

func (s *memoryStore) List(_ context.Context, prefix string) iter.Seq2[tier.Object, error] {
	return func(yield func(tier.Object, error) bool) {
		if err := s.recordRequest("List", prefix); err != nil {
			yield(tier.Object{}, err)
			return
		}
		s.mu.Lock()
		s.lists++
		all := maps.Clone(s.objects)
		s.mu.Unlock()
		for _, name := range slices.Sorted(maps.Keys(all)) {
			o := tier.Object{Name: name, Size: int64(len(all[name].data)), Written: all[name].written}
			if strings.HasPrefix(name, prefix) && !yield(o, nil) {
				return
			}
		}
	}
}

func (s *memoryStore) Delete(_ context.Context, name string) error {
	if err := s.recordRequest("Delete", name); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.objects, name)
	return nil
}

func (s *memoryStore) Close() error { return nil }

// names returns the objects that are there, without the marks.
func (s *memoryStore) names() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	isMark := func(name string) bool { return strings.Contains(name, "/000000-") }
	return slices.DeleteFunc(slices.Sorted(maps.Keys(s.objects)), isMark)
}

// count returns how many reads there were since the last call.
func (s *memoryStore) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	n := s.reads
	s.reads = 0
	return n
}
