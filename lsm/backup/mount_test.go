package backup

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"kvd/lsm/tier"
)

// countingStore serves any object name and counts the fetches.
type countingStore struct {
	tier.Store
	requests atomic.Int64
}

func (s *countingStore) ReadAt(context.Context, string, []byte, int64) error {
	s.requests.Add(1)
	return nil
}

// Read-ahead for some SSTables must not evict the chunks that others need, or a scan would fetch the backup many times
// over.
func TestManyTablesAreFetchedOnce(t *testing.T) {
	for _, tables := range []int{1, 12, 20, 50} {
		const chunks, reads = 5, 4 // of each table, and of each chunk
		s, p := new(countingStore), new(Part)
		for i := range tables {
			p.Files = append(p.Files, File{Name: fmt.Sprint(i), Object: "o", UID: "1",
				Bytes: chunks * mountChunkBytes, From: []byte{byte(i)}, To: []byte{100}})
		}
		m := mount(t.Context(), s, p)
		for at := range int64(chunks * reads) {
			for i := range p.Files {
				if _, err := m.chunk(&p.Files[i], at/reads); err != nil {
					t.Fatal(err)
				}
			}
		}
		if n := s.requests.Load(); n != int64(tables*chunks) {
			t.Errorf("%d tables of %d chunks took %d requests", tables, chunks, n)
		}
	}
}

func TestMaxOverlap(t *testing.T) {
	table := func(from, to string) File { return File{UID: "1", From: []byte(from), To: []byte(to)} }
	for _, c := range []struct {
		want  int
		files []File
	}{
		{0, []File{{Name: currentName}}},
		{1, []File{table("a", "b"), table("c", "d"), table("e", "e")}},
		{2, []File{table("a", "b"), table("b", "d"), table("e", "f")}},
		{3, []File{table("e", "f"), table("a", "z"), table("b", "c"), table("c", "d")}},
	} {
		if got := maxOverlap(c.files); got != c.want {
			t.Errorf("%d tables overlap, not %d: %v", got, c.want, c.files)
		}
	}
}
