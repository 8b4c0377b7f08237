package lsm

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/vfs"
)

// The bounds of the compaction policy. They are deliberately not derived from its constants.
const (
	// Deleted data may take these shares of the SSTables, once the time of a rhythm has passed.
	busyGarbageShare, idleGarbageShare = 0.25, 0.10
	// Deletes stay in the memtable until they free this share of the SSTables, and this many bytes.
	unflushedShare, unflushedBytes = 1.0 / 32, 1 << 20
	// The engine estimates garbage from samples, and the model only approximates the size of an entry.
	estimateTolerance = 0.05

	maxWrittenPerByte      = 12 // for each byte that is put or deleted
	maxWrittenPerSeekBlock = 32 // while little is written, in addition to one rewrite of the tree
	maxBlocksPerSeek       = 8
)

// policyRhythm is what a program does between the steps of a story.
type policyRhythm struct {
	name         string
	beats        int // writes of one small key
	pause        time.Duration
	restarts     bool // after each beat
	garbageShare float64
}

var policyRhythms = []policyRhythm{
	{"unbroken", 200, 50 * time.Millisecond, false, busyGarbageShare},
	{"a write each second", 10, time.Second, false, busyGarbageShare},
	{"a write each minute", 2, time.Minute, false, busyGarbageShare},
	{"at rest", 1, 6 * time.Minute, false, idleGarbageShare},
	{"short runs", 20, 0, true, busyGarbageShare},
}

// policySizes is a distribution of value sizes. An import has about 8 MB.
type policySizes struct {
	name  string
	pairs int
	draw  func(*rand.Rand) int
}

var policyValueSizes = []policySizes{
	{"equal", 4000, func(*rand.Rand) int { return 2000 }},
	{"varied", 2000, func(r *rand.Rand) int { return r.IntN(8000) }},
	{"rarely large", 16000, func(r *rand.Rand) int { return 30 + r.IntN(400)/399*200_000 }},
}

// policyShapes give the same data one, two and three levels below level 0.
var policyShapes = []Options{
	{MemtableBytes: 4 << 20},
	{MemtableBytes: 512 << 10, Compaction: compaction.Config{BaseBytes: 2 << 20, TableBytes: 256 << 10}},
	{MemtableBytes: 256 << 10, Compaction: compaction.Config{BaseBytes: 256 << 10, TableBytes: 64 << 10}},
}

type policyPair struct {
	key        []byte
	valueBytes int
}

func (p policyPair) bytes() float64 { return float64(len(p.key) + p.valueBytes) }

// policyStory is a database with a model of the data that it should hold.
type policyStory struct {
	t       *testing.T
	random  *rand.Rand
	options Options
	rhythm  policyRhythm
	sizes   policySizes
	db      *DB

	live          []policyPair
	changed       float64 // bytes put or deleted
	writtenBefore float64 // by earlier runs
	seekAllowance float64
}

func TestCompactionStaysWithinItsBounds(t *testing.T) {
	testform.Slow(t)
	first, seeds := testform.Seed(t), testform.Size[uint64](2, 15, 30)
	seed := first
	for began := time.Now(); seed < first+seeds || time.Since(began) < *budget && !t.Failed(); seed++ {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runPolicyStory(t, seed) })
		})
	}
	count(t, "workloads", int64(seed-first))
}

func runPolicyStory(t *testing.T, seed uint64) {
	// Any 15 successive seeds combine each rhythm with each distribution.
	s := &policyStory{t: t, random: rand.New(rand.NewPCG(seed, 0)),
		rhythm: policyRhythms[seed%5], sizes: policyValueSizes[seed%3]}
	s.options = policyShapes[s.random.IntN(len(policyShapes))]
	disk := vfs.NewMem()
	disk.SetCapacity(1 << 40)
	s.options.FS, s.options.Compression = disk, NoCompression
	t.Logf("%s, %s values, memtables of %d bytes", s.rhythm.name, s.sizes.name, s.options.MemtableBytes)
	s.db = mustOpen(t, "data", s.options)
	defer func() { mustClose(t, s.db) }()
	for range 16 {
		switch n := s.random.IntN(16); {
		case n == 0 || len(s.live) < s.sizes.pairs/4:
			s.importPairs()
		case n == 1:
			s.seekBesideFlushes()
		case n == 2:
			s.deletePairs(1)
		case n < 5:
			s.deleteLargeRange(s.random.Float64() / 2)
		case n < 7:
			s.deleteSmallRanges(s.random.Float64() / 4)
		default:
			s.deletePairs(s.random.Float64() / 4)
		}
		switch n := s.random.IntN(8); {
		case n == 0:
			s.restart()
		case n < 6:
			check(t, s.db.Flush())
		}
		s.passTime()
		s.checkBounds()
	}
}

func (s *policyStory) randomKey() []byte { return fmt.Appendf(nil, "%016x", s.random.Uint64()) }

func (s *policyStory) put(valueBytes int) {
	p := policyPair{s.randomKey(), valueBytes}
	check(s.t, s.db.Put(p.key, make([]byte, valueBytes), NoSync))
	s.live = append(s.live, p)
	s.changed += p.bytes()
}

func (s *policyStory) importPairs() {
	s.t.Log("import")
	for i := range s.sizes.pairs {
		s.put(s.sizes.draw(s.random))
		if i%100 == 0 {
			synctest.Wait() // the shape of the tree must not depend on the speed of the machine
		}
	}
}

// deletePairs deletes a share of the keys, which are either scattered or adjacent.
func (s *policyStory) deletePairs(share float64) {
	areAdjacent, upper := s.random.IntN(4) == 0, fmt.Sprintf("%04xz", int(share*0xffff))
	s.t.Logf("delete %.2f, adjacent: %v", share, areAdjacent)
	s.live = slices.DeleteFunc(s.live, func(p policyPair) bool {
		isDeleted := s.random.Float64() < share
		if areAdjacent {
			isDeleted = string(p.key) < upper
		}
		if isDeleted {
			check(s.t, s.db.Delete(p.key, NoSync))
			s.changed += p.bytes()
		}
		return isDeleted
	})
}

// deleteLargeRange deletes about a share of the keys with one range tombstone.
func (s *policyStory) deleteLargeRange(share float64) {
	s.t.Logf("delete a range of %.2f", share)
	from := s.random.Float64() * (1 - share)
	lower, upper := fmt.Sprintf("%04x", int(from*0xffff)), fmt.Sprintf("%04xz", int((from+share)*0xffff))
	check(s.t, s.db.DeleteRange([]byte(lower), []byte(upper), NoSync))
	s.live = slices.DeleteFunc(s.live, func(p policyPair) bool {
		isDeleted := lower <= string(p.key) && string(p.key) < upper
		if isDeleted {
			s.changed += p.bytes()
		}
		return isDeleted
	})
}

// deleteSmallRanges deletes a share of the keys, each with a range tombstone of its own.
func (s *policyStory) deleteSmallRanges(share float64) {
	s.t.Logf("delete %.2f in small ranges", share)
	s.live = slices.DeleteFunc(s.live, func(p policyPair) bool {
		isDeleted := s.random.Float64() < share
		if isDeleted {
			check(s.t, s.db.DeleteRange(p.key, append(slices.Clip(p.key), 0), NoSync))
			s.changed += p.bytes()
		}
		return isDeleted
	})
}

// seekBesideFlushes is a service that mostly reads, and takes frequent checkpoints.
func (s *policyStory) seekBesideFlushes() {
	s.t.Log("seek")
	const rounds, seeks = 6, 10_000
	check(s.t, s.db.Flush())
	s.passTime()
	s.seek(seeks) // these seeks pay for the compaction of earlier writes
	before, allowed := s.written(), 1.1*s.tableBytes()
	for range rounds {
		for range 20 {
			s.put(100)
		}
		check(s.t, s.db.Flush())
		blocks := s.seek(seeks)
		allowed += blocks * maxWrittenPerSeekBlock
		if blocks > seeks*maxBlocksPerSeek {
			s.t.Errorf("a seek reads %.1f blocks", blocks/seeks)
		}
	}
	if n := s.written() - before; n > allowed {
		s.t.Errorf("seeks have caused %.1f MB of writes; %.1f are allowed", n/1e6, allowed/1e6)
	}
	s.seekAllowance += allowed
}

// seek returns the number of blocks that n seeks have read.
func (s *policyStory) seek(n int) float64 {
	before := s.db.cache.Lookups()
	// A pooled cursor collects the credit of several seeks. The race detector makes pools drop a quarter
	// of their items, so there an iterator must live long enough to report its credit.
	seeksEach := 1
	if testform.Race {
		seeksEach = 500
	}
	for i := 0; i < n; i += seeksEach {
		it := s.db.NewIter(IterOptions{})
		for range seeksEach {
			it.SeekGE(s.live[s.random.IntN(len(s.live))].key)
		}
		check(s.t, it.Close())
		if i%500 == 0 {
			time.Sleep(time.Millisecond)
		}
	}
	return float64(s.db.cache.Lookups() - before)
}

func (s *policyStory) restart() {
	mustClose(s.t, s.db)
	s.writtenBefore = s.written()
	s.db = mustOpen(s.t, "data", s.options)
}

func (s *policyStory) passTime() {
	for range s.rhythm.beats {
		check(s.t, s.db.Put([]byte("heartbeat"), nil, NoSync))
		time.Sleep(s.rhythm.pause)
		if s.rhythm.restarts {
			s.restart()
		}
	}
}

func (s *policyStory) written() float64 {
	return s.writtenBefore + float64(s.db.counters.flushed.Load()+s.db.counters.compactedWritten.Load())
}

func (s *policyStory) tableBytes() float64 {
	sizes := s.db.state.Load().version.sizes()
	return float64(sizes.Total())
}

func (s *policyStory) checkBounds() {
	live, stored := 0.0, s.tableBytes()
	for _, p := range s.live {
		live += p.bytes()
	}
	allowed := stored*(s.rhythm.garbageShare+estimateTolerance) + max(stored*unflushedShare, unflushedBytes)
	if stored-live > allowed {
		s.t.Fatalf("%.1f MB of pairs take %.1f MB\n%v", live/1e6, stored/1e6, s.db.Metrics())
	}
	if n := (s.written() - s.seekAllowance) / s.changed; n > maxWrittenPerByte {
		s.t.Fatalf("%.1f bytes were written for each byte that was put or deleted", n)
	}
}

func TestRangeDeletedDataIsReclaimed(t *testing.T) {
	testform.Slow(t)
	for name, seed := range map[string]uint64{"in level 0": 160, "in ranges within one block": 1505242669} {
		t.Run(name, func(t *testing.T) { synctest.Test(t, func(t *testing.T) { runPolicyStory(t, seed) }) })
	}
}
