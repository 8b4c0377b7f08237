package replica

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/feed"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// objects maps storage keys to objects.
type objects map[string]version.Object

// with returns the result of merging other into a copy of m.
func (m objects) with(other objects) objects {
	all := maps.Clone(m)
	for key, o := range other {
		all[key] = version.Merge(all[key], o, version.KeepSiblings)
	}
	return all
}

func (m objects) equal(other objects) bool {
	return maps.EqualFunc(m, other, func(a, b version.Object) bool { return a.Digest() == b.Digest() })
}

// moveStory is a replica that receives three partitions, which clients write to meanwhile.
type moveStory struct {
	t        *testing.T
	rng      *rand.Rand
	disk     *vfs.Mem
	hook     atomic.Pointer[func(vfs.Op) error]
	db       *lsm.DB
	r        *Replica
	pages    []*Work
	streamed objects
	seq      uint64

	mu        sync.Mutex
	live      objects // the live writes that are durable
	isWriting bool    // the disk may have a write that live lacks
}

const storyKeys = 12

var storyParts = []ring.Partition{1, 2, 5}

func openStoryDB(t *testing.T, fs vfs.FS) *lsm.DB {
	t.Helper()
	db, err := lsm.Open("data", lsm.Options{FS: fs, MemtableBytes: 64 << 10, CacheBytes: 64 << 10, ScrubPeriod: -1})
	must(t, err)
	return db
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func newMoveStory(t *testing.T, seed uint64) *moveStory {
	s := &moveStory{t: t, rng: rand.New(rand.NewPCG(seed, 1)), disk: vfs.NewMem(), streamed: objects{}, live: objects{}}
	s.db = openStoryDB(t, vfs.NewFault(s.disk, func(op vfs.Op) error {
		if hook := s.hook.Load(); hook != nil {
			return (*hook)(op)
		}
		return nil
	}))
	t.Cleanup(func() { _ = s.db.Close() })
	place, err := ring.NewPlacement(1, []ring.Member{{ID: "n1", Addr: "127.0.0.1:1"}}, 1)
	must(t, err)
	start, err := BeginIncarnation(EngineStore{s.db}, 0, s.db.ID(), 1000)
	must(t, err)
	s.r, err = Open("n1", EngineStore{s.db}, place, start.Incarnation,
		func([]byte) version.Policy { return version.KeepSiblings })
	must(t, err)
	s.r.RestoreTrees(&start)
	for _, part := range storyParts {
		s.r.Do(HashObjects(part, Selection{}, nil, FirstHashes, nil)) // builds and persists the tree
		for first := 0; first < storyKeys; first += storyKeys / 2 {
			page := MergePage(part, StreamStep{}, nil)
			page.Epoch = 1
			for i := first; i < first+storyKeys/2; i++ {
				key, o := storyKey(i), s.write(7+uint32(part), version.Object{})
				s.streamed[string(DataKey(part, key))] = o
				page.Entries = append(page.Entries, Entry{Part: part, Key: key, Object: o.AppendTo(nil)})
			}
			s.pages = append(s.pages, page)
		}
	}
	s.rng.Shuffle(len(s.pages), func(i, j int) { s.pages[i], s.pages[j] = s.pages[j], s.pages[i] })
	for range 6 {
		s.writeLive()
	}
	return s
}

func storyKey(i int) []byte { return fmt.Appendf(nil, "k%02d", i) }

// write returns the object after a node has replaced seen with a value, an expiring value or a tombstone.
func (s *moveStory) write(node uint32, seen version.Object) version.Object {
	s.seq++
	v := version.Sibling{Dot: version.Dot{Actor: version.MakeActor(node, 3), Seq: s.seq}, Stamp: version.Stamp(s.seq)}
	if v.Tombstone = s.rng.IntN(3) == 0; !v.Tombstone {
		v.Value, v.Expires = fmt.Append(nil, "v", s.seq), uint64(s.rng.IntN(3))*MinuteMillis
	}
	return seen.Update(seen.Clock, v, version.KeepSiblings)
}

// writeLive durably merges a write that replaces a streamed object, is concurrent with it, or has a new key.
func (s *moveStory) writeLive() {
	part, key := storyParts[s.rng.IntN(len(storyParts))], storyKey(s.rng.IntN(storyKeys+2))
	name, seen := string(DataKey(part, key)), version.Object{}
	if s.rng.IntN(2) == 0 {
		seen = s.streamed[name]
	}
	w := &Work{Kind: WorkMerge, Part: part, Epoch: 1, Key: key, Object: s.write(99, seen)}
	hook := s.hook.Swap(nil) // faults and crashes concern the ingestion
	defer s.hook.Store(hook)
	s.mu.Lock()
	s.isWriting = true
	s.mu.Unlock()
	s.r.Do(w)
	must(s.t, errors.Join(w.Result.Err, s.r.Store().Sync(lsm.Sync)))
	s.mu.Lock()
	defer s.mu.Unlock()
	s.live, s.isWriting = s.live.with(objects{name: w.Object}), false
}

// ingest ingests the pages, and calls between in the steps in which no partition is locked.
func (s *moveStory) ingest(between func()) error {
	w := IngestPages(s.pages, nil)
	SetYield(w, between)
	s.r.Do(w)
	return w.Result.Err
}

func (s *moveStory) sometimesWrite() {
	if s.rng.IntN(6) == 0 {
		s.writeLive()
	}
}

func keysWithPrefix(t *testing.T, store Store, prefix byte) (keys []string) {
	it := store.Iter([]byte{prefix}, []byte{prefix + 1})
	for it.Next() {
		keys = append(keys, string(it.Key()))
	}
	must(t, it.Close())
	return keys
}

// checkedObjects returns the objects in db, after it has checked all records that are derived from them.
func (s *moveStory) checkedObjects(db *lsm.DB, when string) (all objects, trees map[ring.Partition]*ring.Tree) {
	t, store := s.t, EngineStore{db}
	all, trees = objects{}, map[ring.Partition]*ring.Tree{}
	for _, part := range storyParts {
		trees[part] = new(ring.Tree)
	}
	var expiry, deleted []string
	var peers peerIncarnations
	must(t, peers.load(store))
	for _, name := range keysWithPrefix(t, store, DataPrefix) {
		part, key, _ := ObjectKey([]byte(name))
		o, _, err := (&objectStore{store: store}).read(part, key)
		must(t, err)
		all[name] = o
		trees[part].Update(ring.LeafOf(ring.KeyHash(key)), 0, EntryHashOf(key, &o))
		if minute := ExpiryMinute(o.NextExpiry()); minute > 0 {
			expiry = append(expiry, string(ExpiryKey(minute, part, key)))
		}
		if o.Deleted() {
			deleted = append(deleted, string(TombstoneKey(part, key)))
		}
		for _, d := range o.Clock {
			if peers.of(d.Actor.Node()) < d.Actor.Incarnation() {
				t.Fatalf("%s: the incarnation of %v is not stored", when, d)
			}
		}
	}
	if slices.Sort(expiry); !slices.Equal(keysWithPrefix(t, store, ExpiryPrefix), expiry) {
		t.Fatalf("%s: expiry index %q, want %q", when, keysWithPrefix(t, store, ExpiryPrefix), expiry)
	}
	if got := keysWithPrefix(t, store, TombstonePrefix); !slices.Equal(got, deleted) {
		t.Fatalf("%s: tombstone index %q, want %q", when, got, deleted)
	}
	stored := ReadTrees(store, []byte{TreePrefix}, s.r.trees.since)
	if len(stored) != len(storyParts) {
		t.Fatalf("%s: %d Merkle trees are stored", when, len(stored))
	}
	for _, x := range stored {
		if want := trees[x.Part]; x.Tree == nil && want.Entries() > 0 || x.Tree != nil && *x.Tree != *want {
			t.Fatalf("%s: the stored Merkle tree of partition %d does not match its objects", when, x.Part)
		}
	}
	return all, trees
}

// check checks that the running replica has exactly the objects in want.
func (s *moveStory) check(when string, want objects) {
	s.t.Helper()
	got, trees := s.checkedObjects(s.db, when)
	if !got.equal(want) {
		s.t.Fatalf("%s: objects %v, want %v", when, got, want)
	}
	for part, want := range trees {
		if got, _ := s.r.Tree(part); *got != *want {
			s.t.Fatalf("%s: the Merkle tree of partition %d does not match its objects", when, part)
		}
	}
}

func TestIngestionMergesLiveWrites(t *testing.T) {
	for seed := range uint64(20) {
		s := newMoveStory(t, seed)
		must(t, s.ingest(s.sometimesWrite))
		s.check(fmt.Sprint("seed ", seed), s.live.with(s.streamed))
		if slices.ContainsFunc(s.pages, func(p *Work) bool { return !p.Result.Changed }) ||
			s.db.Metrics().IngestedBytes == 0 || s.r.KnownIncarnations()[8] != 3 {
			t.Fatalf("seed %d: not everything was ingested", seed)
		}
	}
}

// Beside other writes, small ingestions would rewrite the base level again and again.
func TestIngestionsGrowBesideOtherWrites(t *testing.T) {
	s := newMoveStory(t, 1)
	if idle, busy := s.r.IngestLimits(false), s.r.IngestLimits(true); idle.TargetBytes > busy.MinBytes {
		t.Errorf("limits %+v without other writes, and %+v with them", idle, busy)
	}
	live, all := s.r.LiveWrites(), s.r.ObjectsWritten()
	s.r.Do(s.pages[0])
	must(t, errors.Join(s.pages[0].Result.Err, s.ingest(nil)))
	if s.r.LiveWrites() != live || s.r.ObjectsWritten() == all {
		t.Errorf("streams changed the live writes from %d to %d, and all writes from %d to %d",
			live, s.r.LiveWrites(), all, s.r.ObjectsWritten())
	}
	if s.writeLive(); s.r.LiveWrites() != live+1 {
		t.Errorf("%d live writes, want %d", s.r.LiveWrites(), live+1)
	}
}

// A write that arrives after the overlay was computed must wait for the ingestion, which would override it.
func TestWriteDuringIngestionCommitIsNotOverwritten(t *testing.T) {
	s, blocked := newMoveStory(t, 1), 0
	var mu sync.Mutex
	hook := func(op vfs.Op) error {
		mu.Lock()
		defer mu.Unlock()
		if op.Kind == vfs.OpOpenReadWrite && strings.HasSuffix(op.Name, ".sst") { // a table is stamped
			for _, part := range storyParts {
				w := &Work{Kind: WorkMerge, Part: part, Epoch: 1, Key: storyKey(0),
					Object: s.write(99, version.Object{})}
				if _, done := s.r.TryDo(w); done {
					t.Errorf("partition %d accepts a write during the commit", part)
				}
				blocked++
			}
		}
		return nil
	}
	s.hook.Store(&hook)
	must(t, s.ingest(nil))
	if s.hook.Store(nil); blocked == 0 {
		t.Error("no write was attempted")
	}
}

// The power fails before every disk write of an ingestion, during which clients write.
func TestIngestedMoveCrashesAnywhere(t *testing.T) {
	type image struct {
		at   string
		disk *vfs.Mem
		live objects
	}
	var images []image
	s, rng := newMoveStory(t, 2), rand.New(rand.NewPCG(3, 4))
	crash := func(op vfs.Op) error {
		s.mu.Lock()
		defer s.mu.Unlock()
		for _, mode := range []vfs.CrashMode{vfs.KeepAll, vfs.KeepNone, vfs.CrashModes[rng.IntN(len(vfs.CrashModes))]} {
			if op.Kind.Writes() && !s.isWriting {
				images = append(images, image{fmt.Sprint(mode, " before ", op), s.disk.Crash(rng, mode), s.live})
			}
		}
		return nil
	}
	s.hook.Store(&crash)
	must(t, s.ingest(s.sometimesWrite))
	s.hook.Store(nil)
	last := s.disk.Crash(nil, vfs.KeepNone)
	must(t, s.db.Close())
	without := 0
	for _, x := range append(images, image{"at the end", last, s.live}) {
		db := openStoryDB(t, x.disk)
		got, _ := s.checkedObjects(db, x.at)
		if got.equal(x.live) && x.disk != last {
			without++
		} else if !got.equal(x.live.with(s.streamed)) {
			t.Fatalf("%s: objects %v", x.at, got)
		}
		must(t, errors.Join(db.Check(), db.Close())) // Check finds leftover tables
	}
	if without < 30 || without == len(images) {
		t.Errorf("%d of %d crashes preceded the commit", without, len(images))
	}
}

// Each disk write of an ingestion fails once because the disk is full. The ingestion then has no effect, and
// ordinary writes can store the pages.
func TestIngestedMoveFindsDiskFullAnywhere(t *testing.T) {
	failures := 0
	for n, isHit := int64(1), true; isHit; n++ {
		synctest.Test(t, func(t *testing.T) { // the engine's retries take no time
			s, seen := newMoveStory(t, 3), atomic.Int64{}
			fail := func(op vfs.Op) error {
				if op.Kind.Writes() && seen.Add(1) == n {
					return syscall.ENOSPC
				}
				return nil
			}
			s.hook.Store(&fail)
			err := s.ingest(nil)
			s.hook.Store(nil)
			if isHit = seen.Load() >= n; err == nil {
				s.check(fmt.Sprint("write ", n), s.live.with(s.streamed))
				return
			}
			if failures++; !errors.Is(err, lsm.ErrDiskFull) && !errors.Is(err, lsm.ErrInDoubt) {
				t.Fatalf("write %d: %v", n, err)
			}
			s.check(fmt.Sprint("failed write ", n), s.live)
			time.Sleep(time.Minute)
			for _, page := range s.pages {
				if page.Result.Changed {
					t.Fatalf("write %d: a page counts as stored", n)
				}
				s.r.Do(page)
				s.r.Do(PersistTree(page.Part))
				must(t, page.Result.Err)
			}
			s.check(fmt.Sprint("after failed write ", n), s.live.with(s.streamed))
			synctest.Wait()
			must(t, s.db.Check())
		})
	}
	if failures < 10 {
		t.Errorf("only %d ingestions failed", failures)
	}
}

func TestUnusualPageIsNotIngested(t *testing.T) {
	for name, spoil := range map[string]func(s *moveStory, page *Work){
		"corrupt":  func(_ *moveStory, p *Work) { p.Entries[3].Object = []byte{9} },
		"unsorted": func(_ *moveStory, p *Work) { p.Entries[2], p.Entries[3] = p.Entries[3], p.Entries[2] },
		"stale":    func(s *moveStory, p *Work) { p.Epoch = 0; s.r.objects.parts[p.Part].fence.Store(1) },
		"mostly stored": func(s *moveStory, p *Work) {
			o := version.Object{}.Update(nil, version.Sibling{Dot: version.Dot{Actor: version.MakeActor(50, 1), Seq: 1},
				Value: bytes.Repeat([]byte{'v'}, minLocalBytes)}, version.KeepSiblings)
			s.r.Do(&Work{Kind: WorkMerge, Part: p.Part, Epoch: 1, Key: p.Entries[1].Key, Object: o})
			s.live = s.live.with(objects{string(DataKey(p.Part, p.Entries[1].Key)): o})
		},
	} {
		s := newMoveStory(t, 4)
		page, repeated := s.pages[0], &Work{Part: s.pages[1].Part, Epoch: 1, Entries: s.pages[1].Entries}
		s.pages = append(s.pages, repeated)
		for _, e := range page.Entries {
			delete(s.streamed, string(DataKey(page.Part, e.Key)))
		}
		spoil(s, page)
		must(t, s.ingest(nil))
		if s.check(name, s.live.with(s.streamed)); page.Result.Changed || repeated.Result.Changed {
			t.Errorf("%s: the page, or a repeated one, counts as stored", name)
		}
	}
}

// A partition that has moved on may already have been deleted, and a bucket that was closed may have been counted.
func TestTopologyChangeCancelsIngestion(t *testing.T) {
	rules, err := ring.ParseRules("b=lww")
	must(t, err)
	for name, change := range map[string]func(r *Replica){
		"replicas": func(r *Replica) { r.objects.parts[5].fence.Store(2) },
		"rules":    func(r *Replica) { r.SetRules(rules) },
	} {
		s, steps := newMoveStory(t, 5), 0
		must(t, s.ingest(func() {
			if steps++; steps == len(s.streamed)+1 { // all pages have been validated
				change(s.r)
			}
		}))
		s.check(name, s.live)
		if slices.ContainsFunc(s.pages, func(p *Work) bool { return p.Result.Changed }) {
			t.Errorf("%s: a page counts as stored", name)
		}
	}
}

// Streamed keys have no journal entries. Without a marker, a watcher would not know that it needs the
// journal of their source.
func TestStreamedPageLeavesMarker(t *testing.T) {
	source := feed.Source{Node: 7, Disk: 8}
	for _, how := range []string{"ingested", "merged", "empty"} {
		s := newMoveStory(t, 1)
		j := &journalTest{Journal: JournalOf(s.r), t: t}
		must(t, j.Configure(JournalConfig{Buckets: []string{"b"}, Disk: 1}))
		start, page := j.page(0).Head, s.pages[0]
		s.pages = s.pages[:1]
		StreamOf(page).Source = source
		if how == "empty" {
			page.Entries = nil
		}
		if how == "ingested" {
			must(t, s.ingest(func() {}))
		} else {
			s.r.Do(page)
			must(t, page.Result.Err)
		}
		var parts feed.Set
		parts.Add(page.Part)
		want, got := feed.NewMarker(0, source, parts), j.page(start).Entries
		if len(got) != 1 || !bytes.Equal(got[0].AppendTo(nil), want.AppendTo(nil)) {
			t.Errorf("%s page: the journal has %+v, want %+v", how, got, want)
		}
	}
}
