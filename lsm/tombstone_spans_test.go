package lsm

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/rangedel"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// queue is a way to take pairs one by one.
type queue struct {
	name     string
	last     bool // from the tail
	feed     bool // one is put at the other end for each that is taken
	flush    int  // after so many are taken; 0 never
	snapshot bool // from before is open all the time
	beside   bool // somebody writes elsewhere between any two steps
	options  Options
}

// Repeatedly taking the first pair does not step over all earlier tombstones, which would cost n*n
// steps for n pairs.
func TestTakingFromAQueueIsLinear(t *testing.T) {
	small := Options{MemtableBytes: 8 << 10, Compaction: compaction.Config{
		BaseBytes: 64 << 10, TableBytes: 16 << 10,
	}}
	for _, q := range []queue{
		{name: "head"}, {name: "tail", last: true},
		{name: "head fed", feed: true}, {name: "tail fed", last: true, feed: true},
		{name: "head flushed", flush: 500}, {name: "tail flushed", last: true, flush: 500},
		{name: "head, snapshot open", snapshot: true, flush: 500},
		{name: "head, writes beside", beside: true, feed: true},
		{name: "tail, writes beside", beside: true, last: true},
		{name: "head, small memtables", options: small, beside: true},
	} {
		t.Run(q.name, func(t *testing.T) {
			some, more := q.consume(t, 1500), q.consume(t, 6000)
			if more > 5*some {
				t.Errorf("1500 pairs cost %d moves, 6000 cost %d", some, more)
			}
		})
	}
}

// consume returns how many moves it takes to empty a queue of n.
func (q *queue) consume(t *testing.T, n int) (moves int) {
	o := q.options
	o.FS = vfs.NewMem()
	db := mustOpen(t, "db", o)
	defer mustClose(t, db)
	check := func(err error) {
		if err != nil {
			t.Fatal(err)
		}
	}
	put := func(i int) { check(db.Put(fmt.Appendf(nil, "queue/%08d", i), []byte("item"), NoSync)) }
	const middle = 1 << 20
	lo, hi := middle, middle+n // what is in the queue
	for i := lo; i < hi; i++ {
		put(i)
	}
	if q.snapshot {
		s := db.NewSnapshot()
		defer func() { check(s.Close()) }()
	}
	for taken := range n {
		it := db.NewIter(IterOptions{Lower: []byte("queue/"), Upper: []byte("queue0")})
		count, first, want := countMoves(it), it.First, lo
		if q.last {
			first, want = it.Last, hi-1
		}
		if q.beside {
			check(db.Put(fmt.Appendf(nil, "else/%d", taken%100), nil, NoSync))
		}
		if !first() || string(it.Key()) != fmt.Sprintf("queue/%08d", want) {
			t.Fatalf("item %d is %q, want %d: %v", taken, it.Key(), want, it.Err())
		}
		head := bytes.Clone(it.Key())
		check(it.Close())
		moves += *count
		check(db.Delete(head, NoSync))
		if q.last {
			hi--
		} else {
			lo++
		}
		switch {
		case q.feed && q.last:
			lo--
			put(lo)
		case q.feed:
			put(hi)
			hi++
		}
		if q.flush > 0 && taken%q.flush == q.flush-1 {
			check(db.Flush())
		}
		if q.options.MemtableBytes > 0 && taken%50 == 0 { // else it counts how late merges come
			awaitMerges(db)
		}
	}
	return moves
}

// awaitMerges returns when neither a flush nor a merge is under way.
func awaitMerges(db *DB) {
	for rests := false; !rests; time.Sleep(100 * time.Microsecond) {
		db.mu.Lock()
		rests = db.jobs == 0 && len(db.frozen) == 0
		db.mu.Unlock()
	}
}

// Taking pairs stays linear even if new ones are put before the first, as in a priority queue.
func TestTakingWhatComesAnywhereIsLinear(t *testing.T) {
	for name, key := range map[string]func(r *rand.Rand, i int) int{
		"priorities": func(r *rand.Rand, _ int) int { return r.IntN(1e8) },
		"few places": func(_ *rand.Rand, i int) int { return i % 500 },
	} {
		t.Run(name, func(t *testing.T) {
			moves := func(n int) (sum int) {
				db, r := mustOpen(t, "db", Options{FS: vfs.NewMem()}), rand.New(rand.NewPCG(1, 2))
				defer mustClose(t, db)
				for i := range n {
					check(t, db.Put(fmt.Appendf(nil, "%08d", key(r, i)), nil, NoSync))
					if i < 250 {
						continue
					}
					it := db.NewIter(IterOptions{})
					count := countMoves(it)
					if !it.First() {
						t.Fatal("empty: ", it.Err())
					}
					first := bytes.Clone(it.Key())
					check(t, it.Close(), db.Delete(first, NoSync))
					sum += *count
				}
				return sum
			}
			if some, more := moves(4000), moves(16_000); more > 5*some || more > 100*16_000 {
				t.Errorf("4000 pairs cost %d moves, 16000 cost %d", some, more)
			}
		})
	}
}

// Commits and scans are interleaved step by step. No reader may skip a span that contains a key
// visible to it.
func TestTombstoneSpansAgainstModel(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 3))
		m := &holeModel{t: t, seed: seed, r: r, db: new(DB), keys: 4 + r.IntN(30)}
		m.db.compactor.db = m.db
		m.versions = make([][]holeVersion, m.keys)
		for range 400 {
			m.step()
		}
		if t.Failed() {
			return
		}
	}
}

type holeVersion struct {
	seq uint64
	put bool
}

// holeModel has the steps of commits under way, in their order, and of scans.
type holeModel struct {
	t        *testing.T
	seed     uint64
	r        *rand.Rand
	db       *DB
	keys     int
	versions [][]holeVersion // by key
	visible  uint64
	commits  []*holeCommit // not visible yet, oldest first
	scans    []*holeScan
}

type holeCommit struct {
	seq uint64
	b   Batch
	cut bool
}

type holeScan struct {
	seq  uint64
	list *spanList
}

func modelKey(i int) []byte { return fmt.Appendf(nil, "%03d", i) }

func (m *holeModel) alive(key int, at uint64) bool {
	alive := false
	for _, v := range m.versions[key] {
		if v.seq <= at {
			alive = v.put
		}
	}
	return alive
}

func (m *holeModel) step() {
	switch m.r.IntN(8) {
	case 0, 1: // a commit takes its sequence number
		c := &holeCommit{seq: uint64(m.db.commit.lastSeq) + 1}
		key, put := m.r.IntN(m.keys), m.r.IntN(4) == 0
		if put {
			c.b.Put(modelKey(key), nil)
		} else {
			c.b.Delete(modelKey(key))
		}
		m.db.commit.lastSeq++
		m.versions[key] = append(m.versions[key], holeVersion{c.seq, put})
		m.commits = append(m.commits, c)
	case 2, 3: // one cuts
		if len(m.commits) > 0 {
			c := m.commits[m.r.IntN(len(m.commits))]
			if !c.cut {
				m.db.spans.put(kv.ContentOf(&c.b).Record, sstable.Seq(c.seq))
				c.cut = true
			}
		}
	case 4: // the oldest becomes visible
		if len(m.commits) > 0 && m.commits[0].cut {
			m.visible = m.commits[0].seq
			m.commits = m.commits[1:]
		}
	case 5: // a scan begins
		m.scans = append(m.scans, &holeScan{m.visible, m.db.spans.list.Load()})
	default:
		if len(m.scans) > 0 {
			i := m.r.IntN(len(m.scans))
			m.scan(m.scans[i])
			if m.r.IntN(3) == 0 {
				m.scans = slices.Delete(m.scans, i, i+1)
			}
		}
	}
}

// scan looks at all keys as s sees them, and reports one range without any.
func (m *holeModel) scan(s *holeScan) {
	from := m.r.IntN(m.keys)
	to := from
	for ; to < m.keys && !m.alive(to, s.seq); to++ {
	}
	for key := range m.keys {
		if h := s.list.over(modelKey(key), sstable.Seq(s.seq)); h != nil && m.alive(key, s.seq) {
			m.t.Fatalf("seed %d: a reader at %d sees %d, which is in a hole since %d from %q to %q",
				m.seed, s.seq, key, h.since, h.lower, h.upper)
		}
	}
	upper := modelKey(to)
	if to == m.keys {
		upper = nil
	}
	m.db.recordSpan(modelKey(from), upper, sstable.Seq(s.seq), minSpanTombstones)
	if l := m.db.spans.list.Load(); l != nil {
		for i, h := range l.spans {
			if !rangedel.Before(h.lower, h.upper) || i > 0 && rangedel.Before(h.lower, l.spans[i-1].upper) {
				m.t.Fatalf("seed %d: hole %d from %q to %q", m.seed, i, h.lower, h.upper)
			}
		}
	}
}

// Writers put single pairs among thousands of tombstones, which others scan concurrently. Each sees
// all of its own pairs and none that it deleted.
func TestScansSeePutsIntoTombstoneSpans(t *testing.T) {
	db := mustOpen(t, "db", Options{FS: vfs.NewMem(), MemtableBytes: 256 << 10})
	defer mustClose(t, db)
	const writers, keys, rounds = 4, 500, 600
	var running sync.WaitGroup
	var failed atomic.Bool
	for w := range writers {
		running.Go(func() {
			r := rand.New(rand.NewPCG(uint64(w), 5))
			mine := map[string]bool{}
			for round := 0; round < rounds && !failed.Load(); round++ {
				key := fmt.Sprintf("%05d", r.IntN(keys)*writers+w)
				var err error
				if mine[key] = r.IntN(20) == 0; mine[key] {
					err = db.Put([]byte(key), nil, NoSync)
				} else {
					delete(mine, key)
					err = db.Delete([]byte(key), NoSync)
				}
				it := db.NewIter(IterOptions{})
				first, next, seen := it.First, it.Next, 0
				if round%2 == 0 {
					first, next = it.Last, it.Prev
				}
				for ok := first(); ok; ok = next() {
					if number := it.Key()[4] - '0' + 10*(it.Key()[3]-'0'); int(number)%writers != w {
						continue
					}
					if seen++; !mine[string(it.Key())] {
						t.Errorf("writer %d, round %d: %s is back", w, round, it.Key())
					}
				}
				if closeErr := it.Close(); err != nil || closeErr != nil || seen != len(mine) {
					t.Errorf("writer %d, round %d: %d pairs of %d, %v, %v", w, round, seen, len(mine),
						err, closeErr)
					failed.Store(true)
				}
			}
		})
	}
	running.Wait()
}
