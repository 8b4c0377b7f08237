package standalone

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// chunkStory is a standalone node that is being converted while clients write.
type chunkStory struct {
	t    *testing.T
	rng  *rand.Rand
	disk *vfs.Mem
	hook atomic.Pointer[func(vfs.Op) error]
	db   *lsm.DB
	s    *Store
	keys int

	mu        sync.Mutex
	model     map[string]string // the durable pairs; replaced by each write
	isWriting bool              // the disk may have a write that model lacks
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func openChunkStore(t *testing.T, fs vfs.FS) (*lsm.DB, *Store) {
	db, err := lsm.Open("data", lsm.Options{FS: fs, MemtableBytes: 64 << 10, CacheBytes: 64 << 10, ScrubPeriod: -1})
	must(t, err)
	must(t, InitStandalone(db))
	return db, Open(db, Options{})
}

func newChunkStory(t *testing.T, keys int) *chunkStory {
	c := &chunkStory{t: t, rng: rand.New(rand.NewPCG(1, 2)), disk: vfs.NewMem(), keys: keys, model: map[string]string{}}
	c.db, c.s = openChunkStore(t, vfs.NewFault(c.disk, func(op vfs.Op) error {
		if hook := c.hook.Load(); hook != nil {
			return (*hook)(op)
		}
		return nil
	}))
	t.Cleanup(func() { _ = c.db.Close() })
	c.write(2 * keys)
	must(t, c.s.StartConversion(t.Context(), "n1", nil))
	return c
}

// write durably puts or deletes n random keys, some of which are versioned.
func (c *chunkStory) write(n int) {
	c.mu.Lock()
	c.isWriting = true
	c.mu.Unlock()
	var b lsm.Batch
	model := maps.Clone(c.model)
	for range n {
		i := c.rng.IntN(c.keys)
		key := fmt.Sprintf("%s/%04d", []string{"atomic", "b", "b"}[i%3], i)
		if delete(model, key); c.rng.IntN(4) == 0 {
			b.Delete([]byte(key))
			continue
		}
		model[key] = fmt.Sprint(c.rng.Uint32())
		b.Put([]byte(key), []byte(model[key]))
	}
	must(c.t, c.s.Apply(&b, lsm.Sync))
	c.mu.Lock()
	defer c.mu.Unlock()
	c.model, c.isWriting = model, false
}

// checkCopies checks that exactly the keys up to the cursor have copies, with the values of model.
func checkCopies(t *testing.T, when string, db *lsm.DB, s *Store, model map[string]string) (copies int) {
	t.Helper()
	got, want := map[string]string{}, maps.Clone(model)
	maps.DeleteFunc(want, func(key, _ string) bool { return !s.HasCopy([]byte(key)) })
	it := replica.EngineStore{DB: db}.Iter(replica.ObjectKeys())
	for it.Next() {
		part, key, _ := replica.ObjectKey(it.Key())
		o, err := version.DecodeObject(it.Value())
		if err != nil || part != ring.PartitionOf(key) {
			t.Fatalf("%s: the copy of %s in partition %d: %v", when, key, part, err)
		}
		got[string(key)] = string(o.Siblings[0].Value)
		if rec, isRecord := cas.RecordOf(o); strings.HasPrefix(string(key), "atomic/") && isRecord {
			got[string(key)] = string(rec.Value)
		}
	}
	if must(t, it.Close()); !maps.Equal(got, want) {
		t.Fatalf("%s: copies %v, want %v", when, got, want)
	}
	return len(got)
}

// The power fails before every disk write of two chunks, during which clients write. The conversion then resumes.
func TestIngestedConversionCrashesAnywhere(t *testing.T) {
	type image struct {
		at    string
		disk  *vfs.Mem
		model map[string]string
	}
	var images []image
	c, rng := newChunkStory(t, 2*maxPagePairs), rand.New(rand.NewPCG(3, 4))
	crash := func(op vfs.Op) error {
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, mode := range []vfs.CrashMode{vfs.KeepAll, vfs.CrashModes[rng.IntN(len(vfs.CrashModes))]} {
			if op.Kind.Writes() && !c.isWriting {
				images = append(images, image{fmt.Sprint(mode, " before ", op), c.disk.Crash(rng, mode), c.model})
			}
		}
		return nil
	}
	c.hook.Store(&crash)
	for range 2 {
		_, err := c.s.convertChunk(t.Context(), 1000, func() {
			if c.rng.IntN(40) == 0 {
				c.write(8)
			}
		})
		must(t, err)
		checkCopies(t, "after a chunk", c.db, c.s, c.model)
	}
	c.hook.Store(nil)
	must(t, c.db.Close())
	states := map[string]bool{}
	for _, x := range images {
		db, s := openChunkStore(t, x.disk)
		checkCopies(t, x.at, db, s, x.model)
		must(t, db.Check()) // it finds leftover tables
		if !states[string(s.conversion.cursor)] {
			states[string(s.conversion.cursor)] = true
			isCopied, err := s.Convert(t.Context())
			if must(t, err); !isCopied || checkCopies(t, "resumed "+x.at, db, s, x.model) != len(x.model) {
				t.Fatalf("%s: the resumed conversion is incomplete", x.at)
			}
		}
		must(t, db.Close())
	}
	if len(states) != 3 {
		t.Errorf("%d crashes left %d cursors, want 3", len(images), len(states))
	}
}

// Clients write on another goroutine, and change more keys than the last round of the overlay copies.
func TestConversionChunkKeepsConcurrentWrites(t *testing.T) {
	c := newChunkStory(t, 6*maxPagePairs)
	var writer sync.WaitGroup
	var once sync.Once
	var isDone atomic.Bool
	steps := 0
	_, err := c.s.convertChunk(t.Context(), 200_000, func() {
		if steps++; steps > 20 { // the tables are being written
			once.Do(func() {
				c.write(c.keys)
				writer.Go(func() {
					for !isDone.Load() {
						c.write(5)
					}
				})
			})
		}
	})
	isDone.Store(true)
	writer.Wait()
	if must(t, err); checkCopies(t, "after the chunk", c.db, c.s, c.model) < c.keys/2 {
		t.Error("the chunk copied too little")
	}
}

func TestAbortCancelsConversionChunk(t *testing.T) {
	c, steps := newChunkStory(t, 100), 0
	_, err := c.s.convertChunk(t.Context(), 1000, func() {
		if steps++; steps == 10 {
			must(t, c.s.AbortConversion(nil))
		}
	})
	if !errors.Is(err, errChunkCanceled) || checkCopies(t, "after the abort", c.db, c.s, c.model) > 0 {
		t.Errorf("the chunk ended with %v", err)
	}
	must(t, c.db.Check())
}

func TestConversionIngestsLargeData(t *testing.T) {
	db, s := openChunkStore(t, vfs.NewMem())
	defer db.Close()
	var b lsm.Batch
	model, value := map[string]string{}, strings.Repeat("v", chunkBytes/minChunkShare/16)
	for i := range 17 {
		model[fmt.Sprint(i)] = value
		b.Put(fmt.Append(nil, i), []byte(value))
	}
	must(t, errors.Join(s.Apply(&b, lsm.NoSync), s.StartConversion(t.Context(), "n1", nil)))
	logged := db.Metrics().Log.Bytes
	isCopied, err := s.Convert(t.Context())
	if must(t, err); !isCopied || checkCopies(t, "at the end", db, s, model) != len(model) || s.CopiedCount() != 17 {
		t.Errorf("%d pairs were copied", s.CopiedCount())
	}
	if n := db.Metrics().Log.Bytes - logged; n > 1000 {
		t.Errorf("the conversion wrote %d bytes to the WAL", n)
	}
}

// A chunk whose keys are written faster than it copies them again must neither block the writers nor grow.
func TestHeavyWritesCancelConversionChunk(t *testing.T) {
	for name, x := range map[string]struct{ keys, keyBytes int }{
		"too many for the last round": {maxLockedKeys + 1, 8},
		"too large to record":         {maxPagePairs, maxWrittenBytes / maxPagePairs},
	} {
		c := newChunkStory(t, 2)
		_, err := c.s.convertChunk(t.Context(), 8, func() {
			for i := range x.keys {
				c.s.HasCopy(append(make([]byte, x.keyBytes), fmt.Sprint(i)...)) // records the key like a write
			}
		})
		if !errors.Is(err, errChunkCanceled) || c.s.conversion.cursor != nil || c.db.Metrics().IngestedBytes > 0 {
			t.Errorf("%s: the chunk ended with %v", name, err)
		}
		checkCopies(t, name, c.db, c.s, c.model)
	}
}
