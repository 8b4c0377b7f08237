package lsm

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"go.uber.org/goleak"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable/offheap"
)

// Each batch sets all keys of a group to the next number. Readers must see one number in the whole
// group, and never an older one than before, during flushes, compactions, checkpoints and checks.
func TestBatchesAreAtomicForReaders(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	const groups, keys = 4, 6
	mem := vfs.NewMem()
	o := tinyOptions(mem)
	o.MemtableBytes = 16 << 10
	db := mustOpen(t, "data", o)
	key := func(group, i int) []byte { return fmt.Appendf(nil, "%d-%d", i, group) }
	var stop atomic.Bool
	var acked [groups]atomic.Uint64
	var background, writers sync.WaitGroup
	for group := range groups {
		writers.Go(func() {
			var b Batch
			for n := uint64(1); n <= 1500; n++ {
				b.Reset()
				for i := range keys {
					if n%7 == 0 && i == keys-1 {
						b.Delete(key(group, i)) // and put again: the last in a batch wins
					}
					b.Put(key(group, i), binary.BigEndian.AppendUint64(nil, n))
				}
				if err := db.Apply(&b, Durability(1+n%2)); err != nil {
					t.Error(err)
					return
				}
				acked[group].Store(n)
			}
		})
	}
	// same demands one number of all keys of a group, at least the one acknowledged before.
	same := func(who string, group int, minimum uint64, get func([]byte) ([]byte, error)) uint64 {
		var first uint64
		for i := range keys {
			value, err := get(key(group, i))
			n := uint64(0)
			if err == nil {
				n = binary.BigEndian.Uint64(value)
			} else if !errors.Is(err, ErrNotFound) {
				t.Errorf("%s: %v", who, err)
			}
			if i == 0 {
				first = n
			}
			if n != first || n < minimum {
				t.Errorf("%s: group %d: key %d has %d, key 0 has %d, acknowledged %d",
					who, group, i, n, first, minimum)
				stop.Store(true)
			}
		}
		return first
	}
	loop := func(f func()) {
		background.Go(func() {
			for !stop.Load() {
				f()
				runtime.Gosched()
			}
		})
	}
	for range 2 {
		loop(func() { // through snapshots
			var minimum [groups]uint64
			for g := range groups {
				minimum[g] = acked[g].Load()
			}
			s := db.NewSnapshot()
			for g := range groups {
				n := same("snapshot", g, minimum[g], s.Get)
				same("snapshot again", g, n, s.Get)
			}
			if err := s.Close(); err != nil {
				t.Error(err)
			}
		})
		loop(func() { // through iterators, both ways
			var minimum [groups]uint64
			for g := range groups {
				minimum[g] = acked[g].Load()
			}
			it := db.NewIter(IterOptions{})
			seen := map[string][]byte{}
			for k, v := range it.All() {
				seen[string(k)] = bytes.Clone(v)
			}
			for ok := it.Last(); ok; ok = it.Prev() {
				if !bytes.Equal(seen[string(it.Key())], it.Value()) {
					t.Errorf("%s differs backward", it.Key())
				}
			}
			if err := it.Close(); err != nil {
				t.Error(err)
			}
			for g := range groups {
				same("iterator", g, minimum[g], func(k []byte) ([]byte, error) {
					if v, ok := seen[string(k)]; ok {
						return v, nil
					}
					return nil, ErrNotFound
				})
			}
		})
		last := map[string]uint64{}
		loop(func() { // no key goes back, and none is behind one of its group read before
			for g := range groups {
				minimum := acked[g].Load()
				for i := range keys {
					k := key(g, i)
					value, err := db.Get(k)
					if err != nil {
						if !errors.Is(err, ErrNotFound) || minimum > 0 {
							t.Errorf("%s: %v", k, err)
						}
						continue
					}
					n := binary.BigEndian.Uint64(value)
					if n < last[string(k)] || n < minimum {
						t.Errorf("%s went from %d to %d", k, max(last[string(k)], minimum), n)
					}
					last[string(k)], minimum = n, n
				}
			}
		})
	}
	copies := 0
	loop(func() { // everything else
		err := errors.Join(db.Flush(), db.Compact(context.Background(), nil, nil), db.Check())
		if copies++; copies < 10 {
			err = errors.Join(err, db.Checkpoint(fmt.Sprint("copy", copies)))
		}
		if err != nil {
			t.Error(err)
		}
		_ = db.Metrics().String()
	})
	writers.Wait()
	stop.Store(true)
	background.Wait()
	if err := db.Check(); err != nil {
		t.Error(err)
	}
	mustClose(t, db)
	db = mustOpen(t, "data", o)
	for g := range groups {
		same("reopened", g, acked[g].Load(), db.Get)
	}
	mustClose(t, db)
	if n := mem.OpenFiles(); n != 0 {
		t.Errorf("%d files left open", n)
	}
}

func TestReadYourOwnWrites(t *testing.T) {
	db := mustOpen(t, "data", tinyOptions(vfs.NewMem()))
	var wg sync.WaitGroup
	for w := range 16 {
		wg.Go(func() {
			for i := range 100 {
				key, value := fmt.Appendf(nil, "%d-%d", i%7, w), fmt.Appendf(nil, "%d", i)
				if err := db.Put(key, value, Durability(i%3)); err != nil {
					t.Error(err)
				}
				if got, err := db.Get(key); err != nil || !bytes.Equal(got, value) {
					t.Errorf("wrote %s, read %s, %v", value, got, err)
				}
				if i%10 == 0 {
					if err := db.Delete(key, NoSync); err != nil {
						t.Error(err)
					}
					if got, err := db.Get(key); !errors.Is(err, ErrNotFound) {
						t.Errorf("deleted, read %s, %v", got, err)
					}
				}
			}
		})
	}
	wg.Wait()
	mustClose(t, db)
}

// TestCloseAmidEverything closes while every method is being called: each returns, at the latest
// with ErrClosed, and what was acknowledged is there.
func TestCloseAmidEverything(t *testing.T) {
	defer goleak.VerifyNone(t, goleak.IgnoreCurrent())
	for round := range 6 {
		mem := vfs.NewMem()
		db := mustOpen(t, "data", tinyOptions(mem))
		var wg sync.WaitGroup
		var acked [4]int
		until := func(f func(i int) error) {
			wg.Go(func() {
				for i := 0; ; i++ {
					if err := f(i); errors.Is(err, ErrClosed) {
						return
					} else if err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
		for w := range acked {
			until(func(i int) error {
				err := db.Put(fmt.Appendf(nil, "%d-%06d", w, i), make([]byte, 50), Durability(i%3))
				if err == nil {
					acked[w] = i + 1
				}
				return err
			})
		}
		until(func(i int) error {
			if _, err := db.Get(fmt.Appendf(nil, "0-%06d", i)); !errors.Is(err, ErrNotFound) {
				return err
			}
			return nil
		})
		until(func(int) error { return db.Flush() })
		until(func(int) error { return db.Compact(context.Background(), nil, nil) })
		until(func(i int) error { return db.Checkpoint(fmt.Sprint("copy", i)) })
		until(func(int) error { _ = db.Metrics(); return db.Check() })
		time.Sleep(time.Duration(round) * 2 * time.Millisecond) // any moment will do
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
		wg.Wait()
		if n := mem.OpenFiles(); n != 0 {
			t.Fatalf("%d files left open", n)
		}
		db = mustOpen(t, "data", tinyOptions(mem))
		for w, n := range acked {
			for i := range n {
				if _, err := db.Get(fmt.Appendf(nil, "%d-%06d", w, i)); err != nil {
					t.Fatalf("%d-%06d of %d: %v", w, i, n, err)
				}
			}
		}
		mustClose(t, db)
	}
}

func TestCloseWithIteratorsOpen(t *testing.T) {
	mem := vfs.NewMem()
	db := mustOpen(t, "data", tinyOptions(mem))
	fill := func() {
		for i := range 200 {
			if err := db.Put(fmt.Appendf(nil, "key%03d", i), make([]byte, 50), NoSync); err != nil {
				t.Fatal(err)
			}
		}
		if err := db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
	}
	fill()
	old := db.NewIter(IterOptions{}) // holds tables that are in no version at Close
	old.First()
	fill()
	current := db.NewIter(IterOptions{})
	current.Last()
	s := db.NewSnapshot()
	err := db.Close()
	if err == nil || !strings.Contains(err.Error(), "2 iterators and 1 snapshots") {
		t.Errorf("Close: %v", err)
	}
	if n := mem.OpenFiles(); n != 0 {
		t.Errorf("%d files left open", n)
	}
	for _, it := range []*Iter{old, current} {
		for _, move := range []func() bool{it.Next, it.First, it.Next, it.Last, it.Prev} {
			if move() {
				_, _ = it.Key(), it.Value()
			}
		}
		it.SeekGE([]byte("key1"))
		it.SeekLT([]byte("key1"))
		_ = it.Close()
	}
	if _, err := s.Get([]byte("key001")); !errors.Is(err, ErrClosed) {
		t.Errorf("Get of a snapshot: %v", err)
	}
	if it := s.NewIter(IterOptions{}); it.First() || !errors.Is(it.Close(), ErrClosed) {
		t.Error("an iterator of a snapshot works after Close")
	}
	if err := s.Close(); err != nil {
		t.Errorf("Close of a snapshot: %v", err)
	}
	mustClose(t, mustOpen(t, "data", tinyOptions(mem)))
}

// Close frees the memtables of a state whose last reference was released but that is not yet queued
// for the cleaner.
func TestCloseBesideRelease(t *testing.T) {
	before := offheap.Mapped()
	db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
	if err := db.Put([]byte("k"), []byte("v"), NoSync); err != nil {
		t.Fatal(err)
	}
	s := db.acquireState()
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	s.refs.Add(-1) // half of releaseState
	mustClose(t, db)
	if n := offheap.Mapped() - before; n != 0 {
		t.Errorf("%d bytes are left", n)
	}
}

func TestUseAfterClose(t *testing.T) {
	db := mustOpen(t, "data", tinyOptions(vfs.NewMem()))
	if err := db.Put([]byte("k"), []byte("v"), Sync); err != nil {
		t.Fatal(err)
	}
	mustClose(t, db)
	key := []byte("k")
	it := db.NewIter(IterOptions{})
	if it.First() || it.Last() || it.SeekGE(key) || it.SeekLT(key) || it.Next() || it.Prev() {
		t.Error("an iterator moves")
	}
	s := db.NewSnapshot()
	_, getErr := db.Get(key)
	_, snapErr := s.Get(key)
	for what, err := range map[string]error{
		"Put": db.Put(key, key, Sync), "Delete": db.Delete(key, NoSync), "Get": getErr,
		"Apply": db.Apply(new(Batch), Sync), "Flush": db.Flush(), "Iter": it.Close(),
		"Compact": db.Compact(t.Context(), nil, nil), "Checkpoint": db.Checkpoint("c"),
		"Check": db.Check(), "Close": db.Close(), "snapshot": snapErr,
	} {
		if !errors.Is(err, ErrClosed) {
			t.Errorf("%s: %v", what, err)
		}
	}
	if m := db.Metrics(); !strings.Contains(m.State, "closed") {
		t.Errorf("State is %q", m.State)
	}
}

func TestSecondOpenIsLocked(t *testing.T) {
	for name, o := range map[string]Options{"memory": tinyOptions(vfs.NewMem()), "os": {}} {
		dir := "data"
		if o.FS == nil {
			dir = t.TempDir()
		}
		db := mustOpen(t, dir, o)
		if _, err := Open(dir, o); !errors.Is(err, ErrLocked) {
			t.Errorf("%s: second Open: %v", name, err)
		}
		o.ReadOnly = true
		if _, err := Open(dir, o); !errors.Is(err, ErrLocked) {
			t.Errorf("%s: read only: %v", name, err)
		}
		if err := db.Put([]byte("k"), []byte("v"), Sync); err != nil {
			t.Errorf("%s: the first does not work any more: %v", name, err)
		}
		mustClose(t, db)
		mustClose(t, mustOpen(t, dir, o))
	}
}

func TestLimits(t *testing.T) {
	testform.Slow(t)
	mem := vfs.NewMem()
	db := mustOpen(t, "data", tinyOptions(mem))
	long, huge := make([]byte, MaxKeyBytes+1), make([]byte, MaxValueBytes+1)
	isKey := func(err error) bool { _, ok := errors.AsType[*KeySizeError](err); return ok }
	isValue := func(err error) bool { _, ok := errors.AsType[*ValueSizeError](err); return ok }
	isBatch := func(err error) bool { _, ok := errors.AsType[*BatchSizeError](err); return ok }
	good := func(b *Batch) { b.Put([]byte("good"), nil) }
	for name, c := range map[string]struct {
		fill func(b *Batch)
		want func(error) bool
	}{
		"empty key":         {func(b *Batch) { b.Put(nil, nil) }, isKey},
		"empty key deleted": {func(b *Batch) { b.Delete([]byte{}) }, isKey},
		"long key":          {func(b *Batch) { b.Put(long, nil) }, isKey},
		"long key deleted":  {func(b *Batch) { b.Delete(long) }, isKey},
		"huge value":        {func(b *Batch) { b.Put([]byte("k"), huge) }, isValue},
		"huge batch": {func(b *Batch) {
			for range MaxBatchBytes/MaxValueBytes + 1 {
				b.Put([]byte("k"), huge[1:])
			}
		}, isBatch},
	} {
		var b Batch
		good(&b)
		c.fill(&b)
		good(&b)
		if err := db.Apply(&b, Sync); !c.want(err) {
			t.Errorf("%s: %v", name, err)
		}
		b.Reset()
		if err := db.Apply(&b, NoSync); err != nil {
			t.Errorf("%s, then Reset: %v", name, err)
		}
	}
	if m := db.Metrics(); m.Sequence != 0 || m.Log.Records != 0 {
		t.Errorf("something was written: %+v", m)
	}
	for _, key := range [][]byte{nil, long} {
		if _, err := db.Get(key); !errors.Is(err, ErrNotFound) {
			t.Errorf("Get of %d bytes: %v", len(key), err)
		}
	}
	// At the limits, and beyond what a memtable holds.
	r := rand.NewChaCha8([32]byte{1})
	_, _ = r.Read(long)
	_, _ = r.Read(huge)
	var b Batch
	for i := range 100 {
		b.Put(fmt.Appendf(nil, "batch%03d", i), huge[i:i+1000])
	}
	put := func(key, value []byte) {
		t.Helper()
		if err := db.Put(key, value, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	put(long[1:], huge[1:])
	if err := db.Apply(&b, NoSync); err != nil {
		t.Fatal(err)
	}
	put([]byte("small"), huge[2:])
	for round := range 3 {
		for key, want := range map[string][]byte{
			string(long[1:]): huge[1:], "small": huge[2:], "batch099": huge[99:1099],
		} {
			if got, err := db.Get([]byte(key)); err != nil || !bytes.Equal(got, want) {
				t.Errorf("round %d: key of %d bytes: %d bytes, %v", round, len(key), len(got), err)
			}
		}
		it, n := db.NewIter(IterOptions{}), 0
		for ok := it.Last(); ok; ok = it.Prev() {
			n += len(it.Value())
		}
		if err := it.Close(); err != nil || n != 2*MaxValueBytes-1+100*1000 {
			t.Errorf("round %d: %d bytes, %v", round, n, err)
		}
		if round == 0 {
			mustClose(t, db)
			db = mustOpen(t, "data", tinyOptions(mem))
		} else if err := db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
	}
	mustClose(t, db)
}

func TestReadOnly(t *testing.T) {
	mem := vfs.NewMem()
	o := tinyOptions(mem)
	db := mustOpen(t, "data", o)
	for i := range 300 { // some of it in tables, some in the log
		key := fmt.Appendf(nil, "key%03d", i%200)
		if err := db.Put(key, fmt.Appendf(nil, "%d", i), Async); err != nil {
			t.Fatal(err)
		}
	}
	crashed := mem.Crash(nil, vfs.KeepAll)
	mustClose(t, db)
	o.FS = vfs.NewFault(crashed, func(op vfs.Op) error {
		if op.Kind.Writes() && op.Kind != vfs.OpLock {
			t.Errorf("%v", op)
			return fs.ErrPermission
		}
		return nil
	})
	o.ReadOnly = true
	db = mustOpen(t, "data", o)
	for i := range 200 {
		want := fmt.Sprint(i + 200*(1-i/100))
		if got, err := db.Get(fmt.Appendf(nil, "key%03d", i)); err != nil || string(got) != want {
			t.Errorf("key%03d is %s, %v, want %s", i, got, err, want)
		}
	}
	it, n := db.NewIter(IterOptions{}), 0
	for range it.All() {
		n++
	}
	if err := it.Close(); err != nil || n != 200 {
		t.Errorf("%d keys, %v", n, err)
	}
	key := []byte("k")
	for what, err := range map[string]error{
		"Put": db.Put(key, key, NoSync), "Delete": db.Delete(key, Sync), "Flush": db.Flush(),
		"Compact": db.Compact(t.Context(), nil, nil), "Checkpoint": db.Checkpoint("c"),
		"Apply": db.Apply(new(Batch), Sync),
	} {
		if !errors.Is(err, ErrReadOnly) {
			t.Errorf("%s: %v", what, err)
		}
	}
	if m := db.Metrics(); !strings.Contains(m.State, "read-only") {
		t.Errorf("State is %q", m.State)
	}
	mustClose(t, db)
}

// A read-only Open creates no file, not even a missing lock file.
func TestReadersMakeNoLock(t *testing.T) {
	mem := vfs.NewMem()
	o := tinyOptions(mem)
	db := mustOpen(t, "copy", o)
	if err := db.Put([]byte("k"), []byte("v"), Sync); err != nil {
		t.Fatal(err)
	}
	mustClose(t, db)
	if err := errors.Join(mem.Remove("copy/"+datadir.LockName), mem.MkdirAll("empty")); err != nil {
		t.Fatal(err)
	}
	o.ReadOnly = true
	for dir, want := range map[string]error{"copy": nil, "empty": fs.ErrNotExist, "none": fs.ErrNotExist} {
		db, err := Open(dir, o)
		if !errors.Is(err, want) {
			t.Errorf("Open of %s: %v", dir, err)
		}
		if err == nil {
			mustClose(t, db)
		}
		if _, err := Verify(mem, dir, nil); !errors.Is(err, want) {
			t.Errorf("Verify of %s: %v", dir, err)
		}
		if names, _ := mem.List(dir); slices.Contains(names, datadir.LockName) {
			t.Errorf("%s has %v", dir, names)
		}
	}
}

// hardKeys are keys whose abbreviations collide or lie at the ends: runs of 0x00 and 0xff, shared
// prefixes, keys shorter than the prefix, keys that are prefixes of others.
func hardKeys(r *rand.Rand, prefix string, n int) [][]byte {
	parts := []string{"\x00", "\x00\x00\x00\x00", "\xff", "\xff\xff\xff\xff", "a", "ab", "abcd",
		"abcde", "\x7f", "\x80", prefix, prefix[:len(prefix)/2], "z"}
	seen := map[string]bool{}
	for len(seen) < n {
		var b strings.Builder
		if r.IntN(3) > 0 {
			b.WriteString(prefix)
		}
		for range r.IntN(5) {
			b.WriteString(parts[r.IntN(len(parts))])
		}
		if key := b.String(); key != "" {
			seen[key] = true
		}
	}
	var keys [][]byte
	for key := range seen {
		keys = append(keys, []byte(key))
	}
	slices.SortFunc(keys, bytes.Compare)
	r.Shuffle(n, func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
	return keys
}
