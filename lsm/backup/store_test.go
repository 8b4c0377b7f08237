package backup_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/lsm/tier"
)

// memory is an in-memory object store. If fail is not nil, it is called before each operation, and the operation fails
// with its error. A failed Put stores half of a database file, or all of a part.
type memory struct {
	fail func(op, name string) error
	slow time.Duration // how far its clock is behind

	mu      sync.Mutex
	objects map[string]object
	sent    int64
}

type object struct {
	data    []byte
	written time.Time
}

var errTest = errors.New("the store has a bad day")

func newMemory() *memory { return &memory{objects: map[string]object{}} }

func (m *memory) recordRequest(ctx context.Context, op, name string) error {
	if m.fail != nil {
		if err := m.fail(op, name); err != nil {
			return err
		}
	}
	return ctx.Err()
}

func (m *memory) Put(ctx context.Context, name string, r io.ReaderAt, size int64) error {
	data := make([]byte, size)
	if n, err := r.ReadAt(data, 0); n < len(data) {
		return err
	}
	failure := m.recordRequest(ctx, "Put", name)
	if failure != nil && strings.HasPrefix(name, "files/") {
		data = data[:len(data)/2]
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if _, ok := m.objects[name]; ok {
		return fmt.Errorf("%s is written twice", name)
	}
	m.objects[name] = object{data, time.Now().Add(-m.slow)}
	m.sent += size
	return failure
}

func (m *memory) get(ctx context.Context, op, name string) ([]byte, error) {
	if err := m.recordRequest(ctx, op, name); err != nil {
		return nil, err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	o, ok := m.objects[name]
	if !ok {
		return nil, fmt.Errorf("%s: %w", name, tier.ErrNotFound)
	}
	return o.data, nil
}

func (m *memory) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	data, err := m.get(ctx, "ReadAt", name)
	if err == nil && off+int64(len(p)) > int64(len(data)) {
		err = io.ErrUnexpectedEOF
	}
	if err == nil {
		copy(p, data[off:])
	}
	return err
}

func (m *memory) Size(ctx context.Context, name string) (int64, error) {
	data, err := m.get(ctx, "Size", name)
	return int64(len(data)), err
}

func (m *memory) List(ctx context.Context, prefix string) iter.Seq2[tier.Object, error] {
	return func(yield func(tier.Object, error) bool) {
		if err := m.recordRequest(ctx, "List", prefix); err != nil {
			yield(tier.Object{}, err)
			return
		}
		m.mu.Lock()
		all := maps.Clone(m.objects)
		m.mu.Unlock()
		for _, name := range slices.Sorted(maps.Keys(all)) {
			o := tier.Object{Name: name, Size: int64(len(all[name].data)), Written: all[name].written}
			if strings.HasPrefix(name, prefix) && !yield(o, nil) {
				return
			}
		}
	}
}

func (m *memory) Delete(ctx context.Context, name string) error {
	if err := m.recordRequest(ctx, "Delete", name); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.objects, name)
	return nil
}

func (m *memory) Close() error { return nil }

// names returns the names of all objects with a prefix.
func (m *memory) names(prefix string) (all []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for name := range m.objects {
		if strings.HasPrefix(name, prefix) {
			all = append(all, name)
		}
	}
	slices.Sort(all)
	return all
}

// corrupt flips a bit of objects.
func (m *memory) corrupt(names ...string) {
	for _, name := range names {
		o := m.objects[name]
		data := bytes.Clone(o.data)
		data[len(data)/2] ^= 1
		m.objects[name] = object{data, o.written}
	}
}
