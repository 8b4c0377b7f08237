package backup

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"kvd/lsm/tier"
)

// hookedStore serves any object name with the result of read.
type hookedStore struct {
	tier.Store
	read func() error
}

func (s hookedStore) ReadAt(context.Context, string, []byte, int64) error { return s.read() }

func smallFiles(n int) *Part {
	p := new(Part)
	for i := range n {
		p.Files = append(p.Files, File{Name: fmt.Sprint(i), Object: "o", Bytes: 1})
	}
	return p
}

func TestBurstOfReadsFromABackupIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const files = 4 * maxMountRequests
		var requests atomic.Int64
		proceed, p := make(chan struct{}), smallFiles(files)
		m := mount(t.Context(), hookedStore{read: func() error {
			requests.Add(1)
			<-proceed
			return nil
		}}, p)
		var group sync.WaitGroup
		for i := range 2 * files {
			group.Go(func() {
				if _, err := m.chunk(&p.Files[i%files], 0); err != nil {
					t.Error(err)
				}
			})
		}
		if synctest.Wait(); requests.Load() != maxMountRequests {
			t.Errorf("%d requests at once", requests.Load())
		}
		close(proceed)
		if group.Wait(); requests.Load() != files || len(m.chunks) != m.maxChunks {
			t.Errorf("%d requests for %d chunks, of which %d are cached", requests.Load(), files, len(m.chunks))
		}
	})
}

func TestFailedReadFromABackupIsNotCached(t *testing.T) {
	failure, p := errors.New("the credentials have expired"), smallFiles(1)
	m := mount(t.Context(), hookedStore{read: func() error { return failure }}, p)
	if _, err := m.chunk(&p.Files[0], 0); !errors.Is(err, failure) {
		t.Fatal(err)
	}
	failure = nil
	if _, err := m.chunk(&p.Files[0], 0); err != nil {
		t.Error(err)
	}
}
