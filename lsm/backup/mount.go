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

// Open opens the database of a [Part], one node's portion of a backup, directly in the store, for
// sequential reading. Data is fetched on demand and nothing is written. ctx applies to all later
// reads. The engine's own checksums detect corruption.
func Open(ctx context.Context, s tier.Store, p *Part) (*lsm.DB, error) {
	p, err := p.withFiles(ctx, s)
	if err != nil {
		return nil, err
	}
	o := lsm.Options{FS: mount(ctx, s, p), ReadOnly: true, CacheBytes: 8 << 20}
	return lsm.Open(mountDir, o)
}

// mount returns a file system that has the files of p in mountDir.
func mount(ctx context.Context, s tier.Store, p *Part) *partFS {
	m := &partFS{ctx: ctx, store: s, files: map[string]*File{}, chunks: map[chunkKey]*chunk{},
		requests: make(chan struct{}, maxMountRequests)}
	m.maxChunks, m.readAhead = chunkBudget(maxOverlap(p.Files))
	m.chunkBytes = min(max(mountCacheBytes/int64(m.maxChunks), minChunkBytes), mountChunkBytes)
	for i := range p.Files {
		m.files[filepath.Join(mountDir, p.Files[i].Name)] = &p.Files[i]
	}
	return m
}

const (
	mountDir = "backup"

	// Files are fetched and cached in chunks, normally of mountChunkBytes. A scan may read
	// thousands of value files at once, which are the tables that hold large values
	// (lsm/value_files.go). Chunks therefore shrink as far as minChunkBytes to keep the cache
	// within mountCacheBytes.
	mountChunkBytes = 1 << 20
	minChunkBytes   = 16 << 10
	mountCacheBytes = 256 << 20

	// maxReadAhead is the maximum number of chunks that are prefetched for a sequential reader. The
	// latency of a remote store exceeds the time that it takes to transfer one chunk.
	maxReadAhead = 3

	// minCachedChunks is the minimum capacity of the chunk cache. See chunkBudget.
	minCachedChunks = 64

	// maxMountRequests is the maximum number of requests in flight. Read-ahead stops at half of it,
	// so that it does not delay the chunks that readers are waiting for.
	maxMountRequests = 64
)

// chunkBudget returns the capacity of the chunk cache and the read-ahead per table, both in chunks,
// when the given number of tables are read at once. Each table also needs its current chunk and its
// last chunk, which holds the index. More read-ahead would evict those.
func chunkBudget(tables int) (limit, ahead int) {
	limit = max(minCachedChunks, 2*tables)
	return limit, min(limit/max(tables, 1)-2, maxReadAhead)
}

// maxOverlap returns the largest number of tables whose key ranges share a key. A full scan has at
// most that many tables open at once.
func maxOverlap(files []File) (peak int) {
	var from, to [][]byte
	for _, f := range files {
		if f.UID != "" { // only an SSTable has a UID
			from, to = append(from, f.From), append(to, f.To)
		}
	}

	// Sweep over the first keys in order, and count the tables that have begun but not ended.
	slices.SortFunc(from, bytes.Compare)
	slices.SortFunc(to, bytes.Compare)
	ended := 0
	for begun, key := range from {
		for ended < begun && bytes.Compare(to[ended], key) < 0 {
			ended++
		}
		peak = max(peak, begun+1-ended)
	}
	return peak
}

// partFS is a read-only vfs.FS that serves the files of a part from the object store, through an
// LRU cache of chunks.
type partFS struct {
	ctx   context.Context
	store tier.Store
	files map[string]*File

	maxChunks, readAhead int // in chunks; see chunkBudget
	chunkBytes           int64

	requests chan struct{} // semaphore for the requests in flight

	mu      sync.Mutex
	chunks  map[chunkKey]*chunk
	lru     []chunkKey // the keys of chunks, least recently used first
	pending int        // chunks that are not fetched yet; they are never evicted
}

type chunkKey struct {
	file *File
	at   int64 // chunk index
}

// chunk holds up to chunkBytes of a file. data and err may be read only after done is closed.
type chunk struct {
	done chan struct{}
	data []byte
	err  error

	isFetched bool // guarded by partFS.mu
}

func (m *partFS) file(name string) (*File, error) {
	f := m.files[filepath.Clean(name)]
	if f == nil || f.Object == "" { // a file that was unreadable during the backup has no object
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

// chunk returns the chunk of f with index at, and waits for it to be fetched if necessary.
func (m *partFS) chunk(f *File, at int64) ([]byte, error) {
	m.mu.Lock()
	c := m.fetchLocked(f, at)
	if at == 0 || m.chunks[chunkKey{f, at - 1}] != nil { // sequential access
		last := min(at+int64(m.readAhead), (f.Bytes-1)/m.chunkBytes)
		for next := at + 1; next <= last && m.pending < maxMountRequests/2; next++ {
			m.fetchLocked(f, next)
		}
	}
	m.mu.Unlock()

	<-c.done
	return c.data, c.err
}

// fetchLocked starts fetching a chunk unless it is cached or in flight, and marks it as the most
// recently used. The caller holds m.mu.
func (m *partFS) fetchLocked(f *File, at int64) *chunk {
	key := chunkKey{f, at}
	if c := m.chunks[key]; c != nil {
		i := slices.Index(m.lru, key)
		m.lru = append(slices.Delete(m.lru, i, i+1), key)
		return c
	}

	c := &chunk{done: make(chan struct{})}
	m.chunks[key] = c
	m.lru = append(m.lru, key)
	m.pending++
	go m.fetch(key, c)
	return c
}

// fetch waits for its turn, fills c, and then evicts a chunk if the cache is full. A chunk whose
// request failed is removed, so that the next read tries again.
func (m *partFS) fetch(key chunkKey, c *chunk) {
	defer close(c.done)
	select {
	case m.requests <- struct{}{}:
		defer func() { <-m.requests }()
		off := key.at * m.chunkBytes
		c.data = make([]byte, min(key.file.Bytes-off, m.chunkBytes))
		c.err = readAt(m.ctx, m.store, key.file.Object, c.data, off)
	case <-m.ctx.Done():
		c.err = m.ctx.Err()
	}

	m.mu.Lock()
	defer m.mu.Unlock()

	m.pending--
	c.isFetched = true
	evict := -1
	if c.err != nil {
		evict = slices.Index(m.lru, key)
	} else if len(m.lru)-m.pending > m.maxChunks {
		evict = slices.IndexFunc(m.lru, func(k chunkKey) bool { return m.chunks[k].isFetched })
	}

	if evict >= 0 {
		delete(m.chunks, m.lru[evict])
		m.lru = slices.Delete(m.lru, evict, evict+1)
	}
}

// partFile is an open file of a partFS.
type partFile struct {
	fs   *partFS
	file *File
}

func (f *partFile) ReadAt(p []byte, off int64) (n int, err error) {
	for n < len(p) {
		if off >= f.file.Bytes {
			return n, io.EOF
		}
		data, err := f.fs.chunk(f.file, off/f.fs.chunkBytes)
		if err != nil {
			return n, err
		}
		done := copy(p[n:], data[off%f.fs.chunkBytes:])
		n += done
		off += int64(done)
	}
	return n, nil
}

func (f *partFile) Size() (int64, error) { return f.file.Bytes, nil }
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
