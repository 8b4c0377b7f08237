package replica

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/feed"
)

// journalTest is a journal of the bucket b, on a disk that can lose power.
type journalTest struct {
	*Journal
	t    *testing.T
	disk *vfs.Mem
	db   *lsm.DB
}

func newJournalTest(t *testing.T) *journalTest {
	j := &journalTest{t: t, disk: vfs.NewMem()}
	t.Cleanup(func() { j.check(j.db.Close()) })
	j.open(1)
	return j
}

func (j *journalTest) check(err error) {
	j.t.Helper()
	if err != nil {
		j.t.Fatal(err)
	}
}

func (j *journalTest) open(disk uint64) {
	var err error
	j.db, err = lsm.Open("d", lsm.Options{FS: j.disk})
	j.check(err)
	j.Journal = new(Journal)
	j.check(j.Open(EngineStore{j.db}, 1, func() {}))
	j.check(j.Configure(JournalConfig{Buckets: []string{"b"}, Disk: disk}))
}

func (j *journalTest) restart(disk uint64) {
	j.disk = j.disk.Crash(rand.New(rand.NewPCG(1, 1)), vfs.KeepNone)
	_ = j.db.Close() // it writes only to the disk from before the crash
	j.open(disk)
}

// begin stages an entry, and returns the function that applies it.
func (j *journalTest) begin(millis int64, key string) (finish func()) {
	var b lsm.Batch
	staged := j.Stage(&b, []feed.Entry{feed.NewChange(millis, []byte(key), nil, nil)})
	return func() {
		j.check(j.store.Apply(&b))
		j.Finish(staged, true)
	}
}

func (j *journalTest) request(after uint64) *PageRequest {
	position := feed.Position{Source: feed.Source{Disk: j.state.disk}, After: after}
	return &PageRequest{Request: feed.Request{Positions: []feed.Position{position}},
		Prefix: []byte("b/"), MaxEntries: feed.MaxKeys, MaxBytes: PageBytes}
}

func (j *journalTest) page(after uint64) feed.Page {
	p, err := j.Page(j.request(after))
	j.check(err)
	return p
}

func TestJournalPageWaitsForEarlierWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		j := newJournalTest(t)
		start := j.page(0).Head
		slow := j.begin(1, "b/slow")
		j.begin(1, "b/acknowledged")()
		if _, done, _ := j.TryPage(j.request(start)); done {
			t.Error("a page is served while a write is in progress")
		}
		time.AfterFunc(time.Second, slow)
		if p := j.page(start); len(p.Entries) != 2 || p.End != p.Head {
			t.Errorf("the page has %d entries", len(p.Entries))
		}
	})
}

// Servers sync before they send a page, so only a revert can lose a position that a watcher has.
func TestJournalNeverReusesPositions(t *testing.T) {
	j := newJournalTest(t)
	for range 3 {
		j.begin(1, "b/kept")()
		j.Finish(j.Stage(new(lsm.Batch), []feed.Entry{{Key: []byte("b/failed")}}), false)
		durable := j.page(0).Head
		j.check(j.store.Sync(lsm.Sync))
		j.begin(1, "b/lost")()
		lost := j.page(0).Head
		j.restart(1)
		j.begin(1, "b/new")()
		if p := j.page(durable); p.IsGap || len(p.Entries) != 1 || string(p.Entries[0].Key) != "b/new" {
			t.Fatalf("after a crash: %+v", p)
		}
		if p := j.page(lost); !p.IsReverted() {
			t.Fatalf("after a revert: %+v", p)
		}
	}
	j.restart(2)
	if !j.page(0).IsGap {
		t.Error("a copy of the store claims to have all changes")
	}
}

// The pages cross from the store to the tail, and stop at the floor.
func TestJournalPagesAndTrimming(t *testing.T) {
	const entries = 30_000
	j := newJournalTest(t)
	start := j.page(0).Head
	for i := range entries {
		j.begin(int64(1000+i), fmt.Sprintf("%c/%020d", "bc"[i%2], i))()
	}
	if j.tail.start <= start || j.tail.bytes > maxTailBytes {
		t.Fatalf("the tail has %d bytes from position %d", j.tail.bytes, j.tail.start)
	}
	wantFrom := func(first int) {
		t.Helper()
		i := first
		for after := start + uint64(first); i < entries; {
			p := j.page(after)
			if p.IsGap || p.End == after {
				t.Fatalf("no page for entry %d", i)
			}
			for _, e := range p.Entries {
				if want := fmt.Sprintf("b/%020d", i); string(e.Key) != want {
					t.Fatalf("got %s, want %s", e.Key, want)
				}
				i += 2
			}
			after = p.End
		}
	}
	wantFrom(0)
	j.check(j.Trim(1000+entries, 10*time.Second))
	j.check(j.store.Sync(lsm.Sync))
	for range 2 {
		wantFrom(entries - 10_000)
		if !j.page(start + entries - 10_001).IsGap {
			t.Error("a trimmed entry is skipped silently")
		}
		j.restart(1)
	}
}

func TestCorruptJournalIsAGap(t *testing.T) {
	for _, isState := range []bool{false, true} {
		j := newJournalTest(t)
		start := j.page(0).Head
		j.begin(1, "b/k")()
		key := entryKey(nil, start+1)
		if isState {
			key = JournalKey
		}
		j.check(j.db.Put(key, []byte("x"), lsm.Sync))
		j.restart(1)
		if !j.page(start).IsGap {
			t.Errorf("the corruption of %q is skipped silently", key)
		}
	}
}

func TestJournalIsTrimmedToItsSize(t *testing.T) {
	const limit = 200 << 10
	j := newJournalTest(t)
	start, random := j.page(0).Head, rand.New(rand.NewPCG(1, 2))
	for range 20_000 {
		j.begin(1000, fmt.Sprintf("b/%x%x", random.Uint64(), random.Uint64()))()
	}
	j.check(j.db.Flush())
	floor, err := j.findFloor(0, j.page(0).Head, 0, limit)
	j.check(err)
	if size := j.bytesAfter(floor); floor <= start || size > limit || size < limit*3/4 {
		t.Errorf("%d bytes remain after %d entries", size, floor-start)
	}
}

func TestJournalWakesOnlyWatchersOfTheKey(t *testing.T) {
	j := newJournalTest(t)
	head, woken := j.page(0).Head, ""
	cancels := map[string]func(){}
	for _, prefix := range []string{"b/", "b/a", "b/ab", "b/abc", "b/x"} {
		r := j.request(head)
		r.Prefix = []byte(prefix)
		cancels[prefix] = j.Await(r, func() { woken += " " + prefix })
	}
	cancels["b/a"]()
	j.begin(1, "b/ab")()
	j.begin(1, "b/ab")()
	if woken != " b/ b/ab" {
		t.Errorf("woken: %s", woken)
	}
	j.check(j.mark(feed.NewMarker(1, feed.Source{Node: 1}, feed.Set{})))
	if len(woken) != len(" b/ b/ab b/abc b/x") {
		t.Errorf("woken after a marker: %s", woken)
	}
}

func FuzzDecodeJournalState(f *testing.F) {
	f.Add((&journalState{disk: 1, base: 2, floor: 3, since: map[string]uint64{"b": 4}}).encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := decodeJournalState(b)
		if err != nil {
			return
		}
		again, err := decodeJournalState(s.encode())
		if err != nil || !bytes.Equal(again.encode(), s.encode()) {
			t.Errorf("%+v becomes %+v, %v", s, again, err)
		}
	})
}

// A node records writes before it has configured its journal, so an entry can directly follow the
// jump. A watcher that has yet to pass an entry asks for the position before it.
func TestPositionBeforeFirstEntryOfRunIsNoRevert(t *testing.T) {
	j := newJournalTest(t)
	j.begin(1, "b/old")()
	j.Journal = new(Journal)
	j.check(j.Open(EngineStore{j.db}, 1, func() {}))
	j.begin(1, "b/first")()
	j.check(j.Configure(JournalConfig{Buckets: []string{"b"}, Disk: 1}))

	r := j.request(j.state.since["b"])
	r.MaxEntries = 1
	full, err := j.Page(r)
	j.check(err)
	if p := j.page(full.End); p.IsGap || len(p.Entries) != 1 || string(p.Entries[0].Key) != "b/first" {
		t.Errorf("after position %#x: %+v", full.End, p)
	}
}

func TestOldestJumpsAreMerged(t *testing.T) {
	var all jumps
	for i := range uint64(maxJumps + 1) {
		all = all.with(jump{10 * i, 10*i + 5})
	}
	if len(all) != maxJumps || !all.contain(1) || !all.contain(14) || all.contain(15) {
		t.Errorf("%d jumps begin with %v", len(all), all[:2])
	}
}
