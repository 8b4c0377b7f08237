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

func mount(ctx context.Context, s tier.Store, p *Part) *mounted {
	m := &mounted{ctx: ctx, store: s, files: map[string]*File{}, chunks: map[chunkKey]*chunk{}}
	m.most, m.ahead = chunksFor(overlap(p.Files))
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
	mountAhead = 3

	// mountChunks are kept of a part, or more if the tables that are read at a time need them.
	mountChunks = 64
)

// chunksFor returns how many chunks are kept when so many tables are read at a time, and how many
// are fetched ahead of each. Each also needs the one that is read and the last, which has the
// index: to fetch more ahead would push these out.
func chunksFor(tables int) (most, ahead int) {
	most = max(mountChunks, 2*tables)
	return most, min(most/max(tables, 1)-2, mountAhead)
}

// overlap returns how many tables a reader of all keys has open at a time, at most: those whose
// ranges share a key.
func overlap(files []File) (most int) {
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
		most = max(most, begun+1-ended)
	}
	return most
}

// mounted is a part as a file system that cannot be written.
type mounted struct {
	ctx   context.Context
	store tier.Store
	files map[string]*File

	most, ahead int // chunks, see chunksFor

	mu     sync.Mutex
	chunks map[chunkKey]*chunk
	order  []chunkKey // the least recently used first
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

func (m *mounted) file(name string) (*File, error) {
	f := m.files[filepath.Clean(name)]
	if f == nil || f.Object == "" {
		return nil, fmt.Errorf("%s: %w in the backup", name, fs.ErrNotExist)
	}
	return f, nil
}

func (m *mounted) Open(name string) (vfs.File, error) {
	f, err := m.file(name)
	if err != nil {
		return nil, err
	}
	return &mountedFile{m, f}, nil
}

func (m *mounted) Size(name string) (int64, error) {
	f, err := m.file(name)
	if err != nil {
		return 0, err
	}
	return f.Bytes, nil
}

func (m *mounted) List(string) (names []string, err error) {
	for _, f := range m.files {
		names = append(names, f.Name)
	}
	slices.Sort(names)
	return names, nil
}

// chunk returns a piece of a file.
func (m *mounted) chunk(f *File, at int64) ([]byte, error) {
	m.mu.Lock()
	c := m.fetchLocked(f, at)
	if at == 0 || m.chunks[chunkKey{f, at - 1}] != nil { // somebody reads on
		for next := at + 1; next <= at+int64(m.ahead) && next*mountChunkBytes < f.Bytes; next++ {
			m.fetchLocked(f, next)
		}
	}
	m.mu.Unlock()
	<-c.done
	return c.data, c.err
}

// fetchLocked begins to fetch a piece of a file, unless it is there or on its way. The caller holds
// mu.
func (m *mounted) fetchLocked(f *File, at int64) *chunk {
	key := chunkKey{f, at}
	if c := m.chunks[key]; c != nil {
		i := slices.Index(m.order, key)
		m.order = append(slices.Delete(m.order, i, i+1), key)
		return c
	}
	c := &chunk{done: make(chan struct{})}
	m.chunks[key], m.order = c, append(m.order, key)
	if len(m.order) > m.most {
		delete(m.chunks, m.order[0])
		m.order = m.order[1:]
	}
	go func() {
		defer close(c.done)
		off := at * mountChunkBytes
		c.data = make([]byte, min(f.Bytes-off, mountChunkBytes))
		c.err = readAt(m.ctx, m.store, f.Object, c.data, off)
	}()
	return c
}

type mountedFile struct {
	m *mounted
	f *File
}

func (f *mountedFile) ReadAt(p []byte, off int64) (n int, err error) {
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

func (f *mountedFile) Size() (int64, error) { return f.f.Bytes, nil }
func (f *mountedFile) Close() error         { return nil }

var errMounted = errors.New("a backup is read-only")

func (*mountedFile) WriteAt([]byte, int64) (int, error) { return 0, errMounted }
func (*mountedFile) Truncate(int64) error               { return errMounted }
func (*mountedFile) Sync() error                        { return errMounted }
func (*mounted) Create(string) (vfs.File, error)        { return nil, errMounted }
func (*mounted) OpenReadWrite(string) (vfs.File, error) { return nil, errMounted }
func (*mounted) Rename(string, string) error            { return errMounted }
func (*mounted) Link(string, string) error              { return errMounted }
func (*mounted) Remove(string) error                    { return errMounted }
func (*mounted) MkdirAll(string) error                  { return errMounted }
func (*mounted) SyncDir(string) error                   { return errMounted }
func (*mounted) Lock(string) (io.Closer, error)         { return nil, errMounted }
