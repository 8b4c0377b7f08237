package lsm

import (
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

var expirySeed = flag.Uint64("expiry.seed", 1, "first seed of TestExpiryModel")

// TestExpiryModel compares every kind of read with a model, while simulated time passes and the data moves through
// the WAL, the levels, the object store and copies of the database.
func TestExpiryModel(t *testing.T) {
	began := time.Now()
	for n := uint64(0); n < testform.Size[uint64](1, 2, 4) || time.Since(began) < *budget; n++ {
		seed := *expirySeed + n
		if !t.Run(fmt.Sprint(seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runExpiryModel(t, seed) })
		}) {
			t.Fatalf("repeat: go test ./lsm -run TestExpiryModel -expiry.seed=%d", seed)
		}
	}
}

const expiryKeys = 60

type expiringPair struct {
	value   string
	expires time.Time // zero for never
}

// expiryView is what one reader must see.
type expiryView map[string]expiringPair

func (v expiryView) removeExpired() {
	maps.DeleteFunc(v, func(_ string, p expiringPair) bool {
		return !p.expires.IsZero() && !p.expires.After(time.Now())
	})
}

// expiryWriter is implemented by Txn and IndexedBatch.
type expiryWriter interface {
	PutExpiring(key, value []byte, expires time.Time) error
	Delete(key []byte) error
	DeleteRange(lower, upper []byte) error
}

// expiryReader is also implemented by DB and Snapshot.
type expiryReader interface {
	Get(key []byte) ([]byte, error)
	NewIter(IterOptions) *Iter
}

type expiryModel struct {
	t    *testing.T
	rand *rand.Rand
	disk *vfs.Mem
	opts Options
	db   *DB
	live expiryView
	held []func() // each checks and closes a snapshot or an iterator
}

func runExpiryModel(t *testing.T, seed uint64) {
	m := &expiryModel{t: t, rand: rand.New(rand.NewPCG(seed, 7)), disk: vfs.NewMem(), live: expiryView{}}
	m.opts = tinyOptions(m.disk)
	m.opts.Compaction.BaseBytes = 1 << 10
	m.opts.Compaction.TableBytes = 1 << 10
	m.opts.Compression = Compression(seed % 4)
	m.opts.Tier = coldOptions(nil, newMemoryStore(t)).Tier
	m.opts.Tier.Stub = firstBytes
	m.db = mustOpen(t, "d", m.opts)
	defer func() { mustClose(t, m.db) }()
	steps := slices.Concat(
		slices.Repeat([]func(){m.putOneKey, m.writeBatch, m.writeBatch, m.transact, m.sleep}, 20),
		slices.Repeat([]func(){m.holdSnapshot, m.holdIter, m.release, m.release, m.flush}, 6),
		slices.Repeat([]func(){m.compact, m.moveToTier, m.crash, m.checkpoint, m.salvage}, 2))
	for _, i := range m.rand.Perm(len(steps)) {
		steps[i]()
		m.live.removeExpired()
		m.compare(m.db, m.live)
	}
	m.releaseAll()
	m.compact()
	var entries uint64
	for _, table := range m.db.state.Load().version.all() {
		entries += table.Meta.Entries
	}
	if entries != uint64(len(m.live)) {
		t.Errorf("%d entries remain for %d keys", entries, len(m.live))
	}
}

func (m *expiryModel) key() []byte { return coldKey(m.rand.IntN(expiryKeys)) }

// pair returns a pair that may have expired already. Expiry times and sleeps are whole seconds, so that reads meet
// the exact time of an expiry.
func (m *expiryModel) pair() expiringPair {
	p := expiringPair{value: strings.Repeat(fmt.Sprint(m.rand.Uint32()), m.rand.IntN(10))}
	if limit := []int{0, 5, 30, 300}[m.rand.IntN(4)]; limit > 0 {
		p.expires = time.Now().Truncate(time.Second).Add(time.Duration(m.rand.IntN(limit)) * time.Second)
	}
	return p
}

func (m *expiryModel) sleep() {
	time.Sleep(time.Duration([]int{0, 1, 1, 2, 7, 70}[m.rand.IntN(6)]) * time.Second)
}

// putOneKey sometimes writes more versions than an iterator steps over.
func (m *expiryModel) putOneKey() {
	key := m.key()
	for range 1 + m.rand.IntN(maxVersionSteps+8) {
		p := m.pair()
		check(m.t, m.db.PutExpiring(key, []byte(p.value), p.expires, Sync))
		m.live[string(key)] = p
	}
}

// write makes random writes, and returns the view of w, to which its own writes never expire.
func (m *expiryModel) write(w expiryWriter) expiryView {
	view := maps.Clone(m.live)
	for range 1 + m.rand.IntN(15) {
		switch key, n := m.key(), m.rand.IntN(30); {
		case n == 0:
			upper := string(key[:len(key)-1]) + "~"
			check(m.t, w.DeleteRange(key, []byte(upper)))
			maps.DeleteFunc(view, func(k string, _ expiringPair) bool { return string(key) <= k && k < upper })
		case n < 4:
			check(m.t, w.Delete(key))
			delete(view, string(key))
		default:
			p := m.pair()
			check(m.t, w.PutExpiring(key, []byte(p.value), p.expires))
			view[string(key)] = p
		}
	}
	return view
}

func (m *expiryModel) writeBatch() {
	b := m.db.NewIndexedBatch()
	m.live = m.write(b)
	m.compare(b, m.live)
	check(m.t, b.Commit(Sync))
}

// transact expects a conflict exactly if a key that the transaction has read expires before its commit.
func (m *expiryModel) transact() {
	tx, err := m.db.Begin(true)
	check(m.t, err)
	defer tx.Discard()
	read, readsAll := maps.Clone(m.live), m.rand.IntN(2) == 0
	if readsAll {
		drainPairs(m.t, tx.NewIter(IterOptions{}))
	} else {
		key := m.key()
		_, err = tx.Has(key)
		check(m.t, err)
		maps.DeleteFunc(read, func(k string, _ expiringPair) bool { return k != string(key) })
	}
	view := m.write(tx)
	m.sleep()
	if readsAll {
		m.compare(tx, view)
	}
	// A throttled commit takes time, so the model reads the clock afterward.
	err = tx.Commit(Sync)
	alive := len(read)
	read.removeExpired()
	if len(read) == alive {
		check(m.t, err)
		m.live = view
	} else if !errors.Is(err, ErrConflict) {
		m.t.Fatalf("commit after an expiry: %v", err)
	}
}

func (m *expiryModel) holdSnapshot() {
	snap, view := m.db.NewSnapshot(), maps.Clone(m.live)
	m.held = append(m.held, func() {
		m.compare(snap, view)
		check(m.t, snap.Close())
	})
}

func (m *expiryModel) holdIter() {
	it, view := m.db.NewIter(IterOptions{}), maps.Clone(m.live)
	m.held = append(m.held, func() { m.compareIter(it, view) })
}

func (m *expiryModel) release() {
	if len(m.held) > 0 {
		i := m.rand.IntN(len(m.held))
		m.held[i]()
		m.held = slices.Delete(m.held, i, i+1)
	}
}

func (m *expiryModel) releaseAll() {
	for len(m.held) > 0 {
		m.release()
	}
}

func (m *expiryModel) flush() { check(m.t, m.db.Flush()) }

func (m *expiryModel) compact() {
	synctest.Wait()
	check(m.t, m.db.Compact(m.t.Context(), nil, nil))
	synctest.Wait()
	check(m.t, m.db.Check())
}

func (m *expiryModel) moveToTier() {
	m.compact()
	moveAll(m.t, m.db)
}

func (m *expiryModel) crash() {
	m.releaseAll()
	synctest.Wait()
	m.disk = m.disk.Crash(nil, vfs.KeepNone)
	mustClose(m.t, m.db)
	m.sleep()
	m.opts.FS = m.disk
	m.db = mustOpen(m.t, "d", m.opts)
}

func (m *expiryModel) checkpoint() {
	dir := fmt.Sprint("copy", m.rand.Uint64())
	check(m.t, m.db.Checkpoint(dir))
	m.compareCopy(m.disk, dir)
}

func (m *expiryModel) salvage() {
	synctest.Wait()
	disk := m.disk.Crash(nil, vfs.KeepAll)
	m.compareCopy(disk, "d")
	report, err := Salvage(m.t.Context(), disk, "d", "salvaged", SalvageOptions{New: m.opts})
	if err != nil || len(report.Losses) > 0 {
		m.t.Fatalf("Salvage: %+v, %v", report, err)
	}
	m.compareCopy(disk, "salvaged")
}

func (m *expiryModel) compareCopy(disk *vfs.Mem, dir string) {
	if v, err := Verify(disk, dir, nil); err != nil || len(v.Damages) > 0 {
		m.t.Fatalf("Verify of %s: %v, %v", dir, v.Damages, err)
	}
	o := m.opts
	o.FS = disk
	o.ReadOnly = true
	db := mustOpen(m.t, dir, o)
	defer mustClose(m.t, db)
	m.sleep()
	m.live.removeExpired()
	m.compare(db, m.live)
}

// compare checks a scan, and a sample of the keys with each lookup that r supports.
func (m *expiryModel) compare(r expiryReader, view expiryView) {
	m.compareIter(r.NewIter(IterOptions{KeysOnly: m.rand.IntN(4) == 0}), view)
	for range 8 {
		key := m.key()
		want, exists := view[string(key)]
		var wantErr error
		if !exists {
			wantErr = ErrNotFound
		}
		if got, err := r.Get(key); err != wantErr || string(got) != want.value {
			m.t.Fatalf("%T.Get(%s) = %q, %v; want %v, %v", r, key, got, err, want, wantErr)
		}
		if r, ok := r.(interface {
			Expiry([]byte) (time.Time, error)
		}); ok {
			if got, err := r.Expiry(key); err != wantErr || !got.Equal(want.expires) {
				m.t.Fatalf("%T.Expiry(%s) = %v, %v; want %v, %v", r, key, got, err, want, wantErr)
			}
		}
		if r, ok := r.(interface {
			MultiGet([][]byte) ([][]byte, error)
		}); ok {
			got, err := r.MultiGet([][]byte{key, m.key()})
			if err != nil || (got[0] != nil) != exists || string(got[0]) != want.value {
				m.t.Fatalf("%T.MultiGet(%s) = %q, %v; want %v, %v", r, key, got, err, want, wantErr)
			}
		}
		if db, ok := r.(*DB); ok {
			got, isStub, err := db.Hooks().GetStub(nil, key)
			if err != wantErr || !isStub && string(got) != want.value {
				m.t.Fatalf("GetStub(%s) = %q, %v; want %v, %v", key, got, err, want, wantErr)
			}
		}
	}
}

// compareIter scans in both directions, makes random moves and closes it.
func (m *expiryModel) compareIter(it *Iter, view expiryView) {
	defer func() { check(m.t, it.Close()) }()
	keys, at := slices.Sorted(maps.Keys(view)), 0
	expect := func(move string, ok bool, i int) {
		at = i
		var key, value string
		if i >= 0 && i < len(keys) {
			key = keys[i]
		}
		if !it.keysOnly {
			value = view[key].value
		}
		if ok != (key != "") || string(it.Key()) != key || string(it.Value()) != value {
			m.t.Fatalf("%s found %q = %q, want %q = %q", move, it.Key(), it.Value(), key, value)
		}
	}
	for expect("First", it.First(), 0); it.Valid(); {
		expect("Next", it.Next(), at+1)
	}
	for expect("Last", it.Last(), len(keys)-1); it.Valid(); {
		expect("Prev", it.Prev(), at-1)
	}
	for range 10 {
		key := m.key()
		i, _ := slices.BinarySearch(keys, string(key))
		switch n := m.rand.IntN(6); {
		case n == 0:
			expect("SeekLT", it.SeekLT(key), i-1)
		case n == 1 || !it.Valid():
			expect("SeekGE", it.SeekGE(key), i)
		case n < 4:
			expect("Next", it.Next(), at+1)
		default:
			expect("Prev", it.Prev(), at-1)
		}
	}
}
