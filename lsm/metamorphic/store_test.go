package metamorphic

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"iter"
	"strings"
	"sync"
	"time"

	"kvd/lsm/tier"
)

// memoryStore is a tier.Store in memory. Its objects survive a simulated power loss.
type memoryStore struct {
	objects sync.Map // from name to storedObject
}

type storedObject struct {
	data    []byte
	written time.Time
}

func (s *memoryStore) load(name string) ([]byte, error) {
	if o, ok := s.objects.Load(name); ok {
		return o.(storedObject).data, nil
	}
	return nil, fmt.Errorf("%w: %s", tier.ErrNotFound, name)
}

func (s *memoryStore) Put(_ context.Context, name string, r io.ReaderAt, size int64) error {
	data, err := io.ReadAll(io.NewSectionReader(r, 0, size))
	if err == nil {
		s.objects.Store(name, storedObject{data, time.Now()})
	}
	return err
}

func (s *memoryStore) ReadAt(_ context.Context, name string, p []byte, off int64) error {
	data, err := s.load(name)
	if err != nil {
		return err
	}
	if n, _ := bytes.NewReader(data).ReadAt(p, off); n < len(p) {
		return io.ErrUnexpectedEOF
	}
	return nil
}

func (s *memoryStore) Size(_ context.Context, name string) (int64, error) {
	data, err := s.load(name)
	return int64(len(data)), err
}

func (s *memoryStore) List(_ context.Context, prefix string) iter.Seq2[tier.Object, error] {
	return func(yield func(tier.Object, error) bool) {
		s.objects.Range(func(key, value any) bool {
			name, o := key.(string), value.(storedObject)
			return !strings.HasPrefix(name, prefix) ||
				yield(tier.Object{Name: name, Size: int64(len(o.data)), Written: o.written}, nil)
		})
	}
}

func (s *memoryStore) Delete(_ context.Context, name string) error {
	s.objects.Delete(name)
	return nil
}

func (s *memoryStore) Close() error { return nil }
