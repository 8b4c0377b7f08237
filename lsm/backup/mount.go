package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"

	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// Open opens the database of a part directly in the store, for sequential reading. Data is fetched
// on demand and nothing is written. ctx applies to all later reads. The engine's own checksums
// detect corruption.
func Open(ctx context.Context, s tier.Store, p *Part) (*lsm.DB, error) {
	p, err := p.withFiles(ctx, s)
	if err != nil {
		return nil, err
	}
	o := lsm.Options{FS: mount(ctx, s, p), ReadOnly: true, CacheBytes: 8 << 20}
	return lsm.Open(mountDir, o)
}

func mount(ctx context.Context, s tier.Store, p *Part) *partFS {
	m := &partFS{ctx: ctx, store: s, files: map[string]*File{}, chunks: map[chunkKey]*chunk{}}
	m.maxChunks, m.readAhead = chunkBudget(maxOverlap(p.Files))
	for i := range p.Files {
		m.files[filepath.Join(mountDir, p.Files[i].Name)] = &p.Files[i]
	}
	return m
}

const (
	mountDir = "backup"

	mountChunkBytes = 1 << 20

	// mountAhead is how many chunks at most are fetched before somebody reads them who reads a file
	// from end to end: a store far away takes longer to answer than to send one.
	maxReadAhead = 3

	// mountChunks are kept of a part, or more if the tables that are read at a time need them.
	minCachedChunks = 64
)

// chunksFor returns how many chunks are kept when so many tables are read at a time, and how many
// are fetched ahead of each. Each also needs the one that is read and the last, which has the
// index: to fetch more ahead would push these out.
func chunkBudget(tables int) (limit, ahead int) {
	limit = max(minCachedChunks, 2*tables)
	return limit, min(limit/max(tables, 1)-2, maxReadAhead)
}

// overlap returns how many tables a reader of all keys has open at a time, at most: those whose
// ranges share a key.
func maxOverlap(files []File) (limit int) {
	var from, to [][]byte
	for _, f := range files {
		if f.UID != "" {
			from, to = append(from, f.From), append(to, f.To)
		}
	}
	slices.SortFunc(from, bytes.Compare)
	slices.SortFunc(to, bytes.Compare)
	ended := 0
	for begun, key := range from {
		for ended < begun && bytes.Compare(to[ended], key) < 0 {
			ended++
		}
		limit = max(limit, begun+1-ended)
	}
	return limit
}

// mounted is a part as a file system that cannot be written.
type partFS struct {
	ctx   context.Context
	store tier.Store
	files map[string]*File

	maxChunks, readAhead int // chunks, see chunksFor

	mu     sync.Mutex
	chunks map[chunkKey]*chunk
	lru    []chunkKey // the least recently used first
}

type chunkKey struct {
	file *File
	at   int64 // in chunks
}

// chunk is a piece of a file. data and err are fixed once done is closed.
type chunk struct {
	done chan struct{}
	data []byte
	err  error
}

func (m *partFS) file(name string) (*File, error) {
	f := m.files[filepath.Clean(name)]
	if f == nil || f.Object == "" {
		return nil, fmt.Errorf("%s: %w in the backup", name, fs.ErrNotExist)
	}
	return f, nil
}

func (m *partFS) Open(name string) (vfs.File, error) {
	f, err := m.file(name)
	if err != nil {
		return nil, err
	}
	return &partFile{m, f}, nil
}

func (m *partFS) Size(name string) (int64, error) {
	f, err := m.file(name)
	if err != nil {
		return 0, err
	}
	return f.Bytes, nil
}

func (m *partFS) List(string) (names []string, err error) {
	for _, f := range m.files {
		names = append(names, f.Name)
	}
	slices.Sort(names)
	return names, nil
}

// chunk returns a piece of a file.
func (m *partFS) chunk(f *File, at int64) ([]byte, error) {
	m.mu.Lock()
	c := m.fetchLocked(f, at)
	if at == 0 || m.chunks[chunkKey{f, at - 1}] != nil { // somebody reads on
		last := at + int64(m.readAhead)
		for next := at + 1; next <= last && next*mountChunkBytes < f.Bytes; next++ {
			m.fetchLocked(f, next)
		}
	}
	m.mu.Unlock()
	<-c.done
	return c.data, c.err
}

// fetchLocked begins to fetch a piece of a file, unless it is there or on its way. The caller holds
// mu.
func (m *partFS) fetchLocked(f *File, at int64) *chunk {
	key := chunkKey{f, at}
	if c := m.chunks[key]; c != nil {
		i := slices.Index(m.lru, key)
		m.lru = append(slices.Delete(m.lru, i, i+1), key)
		return c
	}
	c := &chunk{done: make(chan struct{})}
	m.chunks[key], m.lru = c, append(m.lru, key)
	if len(m.lru) > m.maxChunks {
		delete(m.chunks, m.lru[0])
		m.lru = m.lru[1:]
	}
	go func() {
		defer close(c.done)
		off := at * mountChunkBytes
		c.data = make([]byte, min(f.Bytes-off, mountChunkBytes))
		c.err = readAt(m.ctx, m.store, f.Object, c.data, off)
	}()
	return c
}

type partFile struct {
	m *partFS
	f *File
}

func (f *partFile) ReadAt(p []byte, off int64) (n int, err error) {
	for n < len(p) {
		if off >= f.f.Bytes {
			return n, io.EOF
		}
		data, err := f.m.chunk(f.f, off/mountChunkBytes)
		if err != nil {
			return n, err
		}
		done := copy(p[n:], data[off%mountChunkBytes:])
		n, off = n+done, off+int64(done)
	}
	return n, nil
}

func (f *partFile) Size() (int64, error) { return f.f.Bytes, nil }
func (f *partFile) Close() error         { return nil }

var errReadOnly = errors.New("a backup is read-only")

func (*partFile) WriteAt([]byte, int64) (int, error)   { return 0, errReadOnly }
func (*partFile) Truncate(int64) error                 { return errReadOnly }
func (*partFile) Sync() error                          { return errReadOnly }
func (*partFS) Create(string) (vfs.File, error)        { return nil, errReadOnly }
func (*partFS) OpenReadWrite(string) (vfs.File, error) { return nil, errReadOnly }
func (*partFS) Rename(string, string) error            { return errReadOnly }
func (*partFS) Link(string, string) error              { return errReadOnly }
func (*partFS) Remove(string) error                    { return errReadOnly }
func (*partFS) MkdirAll(string) error                  { return errReadOnly }
func (*partFS) SyncDir(string) error                   { return errReadOnly }
func (*partFS) Lock(string) (io.Closer, error)         { return nil, errReadOnly }
