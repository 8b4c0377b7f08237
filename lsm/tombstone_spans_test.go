package lsm

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/vfs"
)

// queue is a way to take pairs one by one.
type queue struct {
	name     string
	last     bool // from the tail
	feed     bool // one is put at the other end for each that is taken
	flush    int  // after so many are taken; 0 never
	snapshot bool // from before is open all the time
	beside   bool // another writer writes elsewhere between any two steps
	options  Options
}

// Repeatedly taking the first pair does not step over all earlier tombstones, which would cost n*n
// steps for n pairs.
func TestTakingFromAQueueIsLinear(t *testing.T) {
	testform.Slow(t)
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
			synctest.Test(t, func(t *testing.T) {
				some, more := q.consume(t, 1500), q.consume(t, 6000)
				if more > 5*some {
					t.Errorf("1500 pairs cost %d moves, 6000 cost %d", some, more)
				}
			})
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
		synctest.Wait() // or the count would depend on how late background work runs
	}
	return moves
}

// awaitMerges returns when neither a flush nor a merge is in progress.
func awaitMerges(db *DB) {
	for rests := false; !rests; time.Sleep(100 * time.Microsecond) {
		db.mu.Lock()
		rests = db.jobs == 0 && len(db.frozen) == 0
		db.mu.Unlock()
	}
}

// Taking pairs stays linear even if new ones are put before the first, as in a priority queue.
func TestTakingWhatComesAnywhereIsLinear(t *testing.T) {
	testform.Slow(t)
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
