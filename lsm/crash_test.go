package lsm

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

var (
	crashSeedFlag = flag.Uint64("crash.seed", 0, "run this seed of the crash tests only")
	crashSteps    = flag.Int("crash.steps", 0, "steps of each life of a crash test; 0 is the default")
	crashImageDir = flag.String("crash.image", "", "examine an image that a crash test has kept")
)

const (
	crashDir = "data"
	// crashPending is how many moments may wait to be examined: the images of each take some 200
	// KiB.
	crashPending = 64
)

// TestCrashAtEveryOperation runs a workload that uses every feature, including transactions and
// ingestion. Before each file system operation, it takes the disk images that a power loss could
// leave, one for each of crashWays, and recovers them.
//
// Each image must contain a prefix of the commits that includes all durable ones and none that had
// not begun. A checkpoint must be complete or absent. Verify and Check must find nothing, no file
// may leak, a new write must win, and reopening must give the same contents.
//
// Even seeds run with the file system rules of Windows, and multiples of crashValueSeed separate values.
//
// Background work makes runs with the same seed differ, so a failing image is saved.
func TestCrashAtEveryOperation(t *testing.T) {
	if *crashImageDir != "" {
		examineKept(t, *crashImageDir)
		return
	}
	size := crashShort{seeds: testform.Size(1, 1, crashSeeds), incarnations: crashIncarnations,
		steps: testform.Size(3, 9, 8)}
	size.paths = testform.Size([]commitPath{viaTxn, viaOverlay}, crashPaths, crashPaths)
	crashSearch(t, "TestCrashAtEveryOperation", size, func(uint64, int) int { return 0 })
}

// TestCrashDuringRecovery is like TestCrashAtEveryOperation, but the power also fails before every
// operation while an image is recovered and used, in two of the ways in turn, and occasionally a
// third time.
func TestCrashDuringRecovery(t *testing.T) {
	share := uint64(1)
	if *budget == 0 {
		share = testform.Size[uint64](480, 480, 12) // of the images, one
	}
	size := crashShort{seeds: testform.Size(1, 1, crashSeeds),
		incarnations: testform.Size(1, 1, crashIncarnations), steps: 5}
	size.paths = testform.Size([]commitPath{viaTxn}, crashPaths, crashPaths)
	crashSearch(t, "TestCrashDuringRecovery", size,
		func(hash uint64, depth int) int {
			switch {
			case depth == 0 && hash>>32%share == 0:
				return 2
			case depth == 1 && hash>>32%97 == 0:
				return 1
			}
			return 0
		})
}

// crashShort is the everyday amount of work.
type crashShort struct {
	seeds, incarnations, steps int
	paths                      []commitPath // that every run must use
	separates                  bool         // run only seeds that separate values
}

var crashPaths = []commitPath{viaTxn, viaIngest, viaOverlay}

func crashSearch(t *testing.T, name string, short crashShort, compound func(uint64, int) int) {
	// The heap is small and the garbage much; where it is not small, the machine has other uses.
	defer debug.SetGCPercent(debug.SetGCPercent(800))
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(1 << 30))
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(4)) // merges are split in more than two
	var total crashExam
	var ops int64
	began, used := time.Now(), testform.ProcessorTime()
	steps := short.steps
	if *crashSteps != 0 {
		steps = *crashSteps
	}
	for i := 0; i < short.seeds || time.Since(began) < *budget; i++ {
		seed := uint64(i + 1)
		switch {
		case *crashSeedFlag != 0:
			seed = *crashSeedFlag
		case *budget != 0:
			seed = rand.Uint64N(1<<32) + 1
		}
		if short.separates && *crashSeedFlag == 0 {
			seed *= crashValueSeed
		}
		r := newCrashRun(seed, compound)
		r.exam.over = func() bool { return *budget != 0 && time.Since(began) > *budget }
		r.due = slices.Clone(short.paths)
		err := r.run(short.incarnations, steps)
		if err != nil {
			t.Fatalf("seed %d: %v\nafter: %s\nrepeat: go test ./lsm -run %s -crash.seed=%d "+
				"-crash.steps=%d", seed, err, strings.Join(r.exam.trace, " "), name, seed, steps)
		}
		total.recoveries.Add(r.exam.recoveries.Load())
		total.points.Add(r.exam.points.Load())
		total.reopens.Add(r.exam.reopens.Load())
		total.cells.Add(r.exam.cells.Load())
		total.same.Add(r.exam.same.Load())
		for path := range commitPaths {
			total.during[path].Add(r.exam.during[path].Load())
		}
		ops += r.ops
		if *crashSeedFlag != 0 {
			break
		}
	}
	t.Logf("%d operations and ways, %d operations of them changed nothing on the disk; %d reopenings"+
		"; %v of a processor for each recovery, all told", total.cells.Load(), total.same.Load(),
		total.reopens.Load(), (testform.ProcessorTime()-used)/time.Duration(max(1, total.recoveries.Load())))
	for _, path := range short.paths {
		n := total.during[path].Load()
		t.Logf("%v: %d crash points inside", path, n)
		if n == 0 && *budget == 0 && *crashSteps == 0 { // these flags can end a run early
			t.Errorf("the runs do not cover the path %q", path)
		}
	}
	count(t, "operations", ops)
	count(t, "crash points", total.points.Load())
	count(t, "recoveries", total.recoveries.Load())
}

// crashRun is one seed: the life of a database up to a crash, and on from there, a few times.
type crashRun struct {
	seed uint64
	r    *rand.Rand
	exam *crashExam
	ops  int64

	mem     *vfs.Mem
	h       *crashHistory
	capture *crashCapture
	db      *DB
	log     *crashLog
	snaps   []*Snapshot
	last    []*crashPoint // examined last
	copies  int
	values  valueCoverage

	due       []commitPath // that the run must still use
	stepsLeft int          // in all lives
}

// newCrashDisk returns an empty file system with the rules of Windows or of Unix.
func newCrashDisk(windowsRules bool) *vfs.Mem {
	if windowsRules {
		return vfs.NewWindowsMem()
	}
	return vfs.NewMem()
}

func newCrashRun(seed uint64, compound func(uint64, int) int) *crashRun {
	r := rand.New(rand.NewPCG(seed, 1))
	pick := func(values ...int64) int64 { return values[r.IntN(len(values))] }
	o := crashOptions{
		MemtableBytes:    pick(1<<10, 2<<10, 4<<10, 8<<10),
		CacheBytes:       pick(-1, 1, 4<<10, 64<<10),
		BlockBytes:       int(pick(1, 64, 256, 4096)),
		FilterBitsPerKey: int(pick(-1, 1, 10)),
		Compaction: compaction.Config{
			BaseBytes:        uint64(pick(1<<10, 4<<10)),
			TableBytes:       uint64(pick(64, 512, 1<<10, 4<<10)),
			Multiplier:       int(pick(2, 4)),
			LevelZeroTrigger: int(pick(1, 2, 4)),
		},
	}
	o.WindowsRules = seed%2 == 0
	o.IndexBytes = []int64{0, -1, 1 << 10}[seed%3]
	o.SeparateValues = seed%crashValueSeed == 0
	o.Compression = []Compression{NoCompression, Snappy, ZstdBottom, Snappy, Zstd}[seed%5]
	return &crashRun{
		seed: seed, r: r, mem: newCrashDisk(o.WindowsRules),
		h:    &crashHistory{copies: map[string]sstable.Seq{}},
		exam: &crashExam{opts: o, compound: compound},
	}
}

// run lives several lives. All but the last end with a crash.
func (r *crashRun) run(incarnations, steps int) error {
	r.stepsLeft = incarnations * steps
	r.r.Shuffle(len(r.due), func(i, j int) { r.due[i], r.due[j] = r.due[j], r.due[i] })
	for incarnation := range incarnations {
		r.capture = (&crashCapture{
			seed: r.seed<<20 + uint64(incarnation)<<16, mem: r.mem, h: r.h,
			ways: func(uint64) []crashWay { return crashWays },
		}).start()
		err := r.runIncarnation(steps, incarnation == incarnations-1)
		if err == nil {
			err = r.examine()
		}
		r.capture.stop()
		r.ops += r.capture.ops
		r.exam.cells.Add(r.capture.cells)
		r.exam.same.Add(r.capture.same)
		if r.db != nil {
			r.dropSnaps()
			err = errors.Join(err, r.db.Close())
			r.db = nil
		}
		if r.exam.over() {
			return err
		}
		if err == nil && incarnation < incarnations-1 {
			err = r.crash()
		}
		if err != nil {
			return err
		}
	}
	return r.values.check(r.exam.opts.SeparateValues)
}

// runIncarnation is what is done between two crashes.
func (r *crashRun) runIncarnation(steps int, closes bool) error {
	r.did("open")
	if err := r.open(); err != nil {
		return err
	}
	if r.exam.opts.SeparateValues {
		if err := r.collectValues(); err != nil {
			return err
		}
	}
	for range steps {
		if r.exam.over() {
			break
		}
		if err := r.step(); err != nil {
			return fmt.Errorf("%s: %w", r.exam.trace[len(r.exam.trace)-1], err)
		}
		if r.capture.pending() >= crashPending {
			if err := r.examine(); err != nil {
				return err
			}
		}
	}
	if closes {
		r.did("close")
		if err := r.close(); err != nil {
			return err
		}
	}
	r.capture.take(vfs.Op{Kind: vfs.OpUnlock, Name: "the end"})
	return nil
}

func (r *crashRun) did(what string) { r.exam.trace = append(r.exam.trace, what) }

func (r *crashRun) open() (err error) {
	o := r.exam.opts
	o.onEvent = r.values.observe
	r.db, r.log, err = o.open(crashDir, r.capture.fs, false)
	if err != nil {
		return err
	}
	if seq := r.db.published.Seq(); seq != r.h.last() {
		return fmt.Errorf("opened with sequence number %d after %d", seq, r.h.last())
	}
	return contents(r.db, r.h.state(len(r.h.commits)))
}

func (r *crashRun) close() error {
	r.dropSnaps()
	db := r.db
	r.db = nil
	if err := errors.Join(db.Close(), r.log.err()); err != nil {
		return err
	}
	return r.h.allDurable()
}

func (r *crashRun) dropSnaps() {
	for _, s := range r.snaps {
		_ = s.Close()
	}
	r.snaps = nil
}

// step does one thing. The paths in r.due are spread over the steps, so that even a short run has
// all of them.
func (r *crashRun) step() error {
	left := r.stepsLeft
	if r.stepsLeft--; r.r.IntN(left) < len(r.due) {
		path := r.due[0]
		r.due = r.due[1:]
		return r.commitVia(path, r.writes(r.r), Sync)
	}
	switch n := r.r.IntN(100); {
	case n < 3:
		return r.commitVia(viaIngest+commitPath(r.r.IntN(2)), nil, Sync)
	case n < 6:
		return r.commitVia(viaTxn, nil, Durability(r.r.IntN(3)))
	case n < 15:
		return r.commitVia(viaTxn, r.writes(r.r), Durability(r.r.IntN(3)))
	case n < 45:
		d := Durability(r.r.IntN(3))
		ops := r.writes(r.r)
		r.did(fmt.Sprintf("write%d/%d", len(ops), d))
		if err := r.h.commit(r.db, ops, d); err != nil {
			return err
		}
		return r.h.settle()
	case n < 52:
		r.did("writers")
		return r.writers()
	case n < 62:
		r.did("fill")
		return r.fill()
	case n < 69:
		r.did("flush")
		if err := r.db.Flush(); err != nil {
			return err
		}
		return r.h.allDurable()
	case n < 74:
		r.did("compact")
		return r.compact()
	case n < 80:
		return r.checkpoint()
	case n < 86:
		r.did("manifest")
		r.db.installing.Lock()
		r.db.manifest.Limit = 0 // a new one at the next edit
		r.db.installing.Unlock()
	case n < 91:
		r.did("reopen")
		if err := r.close(); err != nil {
			return err
		}
		return r.open()
	case n < 95:
		r.did("snapshot")
		r.snaps = append(r.snaps, r.db.NewSnapshot())
	case n < 97:
		r.did("drop")
		r.dropSnaps()
	default:
		r.did("compare")
		return errors.Join(contents(r.db, r.h.state(len(r.h.commits))), r.db.Check(),
			r.log.err())
	}
	return nil
}

// commitVia runs a transaction with ops and the durability d, or an ingestion.
func (r *crashRun) commitVia(path commitPath, ops []crashOp, d Durability) (err error) {
	if path == viaTxn {
		r.did(fmt.Sprintf("transaction%d/%d", len(ops), d))
		err = r.h.transact(r.db, r.r.IntN(len(crashKeys)), ops, d, r.r.IntN(2) == 0)
	} else {
		r.did(strings.ReplaceAll(path.String(), " ", "-"))
		err = r.h.ingest(r.db, r.mem, r.r, path)
	}
	return errors.Join(err, r.h.settle())
}

// writes makes up a commit: mostly of one write, sometimes of many.
func (r *crashRun) writes(from *rand.Rand) []crashOp {
	n := 1
	if from.IntN(4) == 0 {
		n = 2 + from.IntN(12)
	}
	var ops []crashOp
	for i := range n {
		op := crashOp{Key: from.IntN(len(crashKeys)), Value: absent}
		switch from.IntN(12) {
		case 0:
			op.To = min(op.Key+from.IntN(12), len(crashKeys)-1)
		case 1, 2:
		default:
			size := []int{0, 1, 10, 100, 300, 1500}[from.IntN(6)]
			op.Value = ""
			if size > 0 { // no two are the same
				op.Value = fmt.Sprintf("%x.%d ", from.Uint64(), i)
			}
			op.Value += strings.Repeat(string(rune('a'+from.IntN(26))), size)
		}
		ops = append(ops, op)
	}
	return ops
}

// writers commits batches and transactions concurrently, sometimes during an ingestion.
func (r *crashRun) writers() error {
	errs := make([]error, 2+r.r.IntN(3))
	var group sync.WaitGroup
	for i := range errs {
		seed := r.r.Uint64()
		group.Go(func() {
			from := rand.New(rand.NewPCG(seed, uint64(i)))
			if i == 0 && from.IntN(2) == 0 {
				errs[i] = r.h.ingest(r.db, r.mem, from, viaIngest+commitPath(from.IntN(2)))
				return
			}
			for range 1 + from.IntN(5) {
				var err error
				if ops, d := r.writes(from), Durability(from.IntN(3)); from.IntN(3) == 0 {
					err = r.h.transact(r.db, from.IntN(len(crashKeys)), ops, d, from.IntN(2) == 0)
				} else {
					err = r.h.commit(r.db, ops, d)
				}
				errs[i] = errors.Join(errs[i], err)
			}
		})
	}
	group.Wait()
	return errors.Join(append(errs, r.h.settle())...)
}

// fill writes without waiting until the memtable is full and the log goes on in another segment.
func (r *crashRun) fill() error {
	segment := r.segment()
	for range 64 {
		if err := r.h.commit(r.db, r.writes(r.r), NoSync); err != nil {
			return err
		}
		if r.segment() != segment {
			break
		}
	}
	return r.h.settle()
}

func (r *crashRun) segment() uint64 {
	r.db.commit.Lock()
	defer r.db.commit.Unlock()
	return r.db.commit.mem.segment
}

func (r *crashRun) compact() error {
	var lo, hi []byte
	if r.r.IntN(2) == 0 {
		a, b := r.r.IntN(len(crashKeys)), r.r.IntN(len(crashKeys))
		lo, hi = []byte(crashKeys[min(a, b)]), []byte(crashKeys[max(a, b)])
	}
	if err := r.db.Compact(context.Background(), lo, hi); err != nil {
		return err
	}
	return r.h.allDurable()
}

// checkpoint makes a checkpoint, or removes the one there is.
func (r *crashRun) checkpoint() error {
	if c := r.h.copy.Load(); c != nil {
		r.did("remove-checkpoint")
		r.h.copy.Store(nil)
		return r.removeCopy(c.Dir)
	}
	r.copies++
	c := &crashCopy{Dir: fmt.Sprintf("copy%d", r.copies), Seq: r.h.last()}
	r.did("checkpoint")
	// The map is read by those who examine images, and none does now.
	r.h.copies = maps.Clone(r.h.copies)
	r.h.copies[c.Dir] = c.Seq
	r.h.copy.Store(c)
	if err := r.db.Checkpoint(c.Dir); err != nil {
		return err
	}
	c.done.Store(true)
	return r.h.allDurable()
}

// removeCopy removes a checkpoint, CURRENT first: without it there is none.
func (r *crashRun) removeCopy(dir string) error {
	err := r.capture.fs.Remove(dir + "/" + datadir.CurrentName)
	if err == nil {
		err = r.capture.fs.SyncDir(dir)
	}
	names, listErr := r.capture.fs.List(dir)
	err = errors.Join(err, listErr)
	for _, base := range names {
		err = errors.Join(err, r.capture.fs.Remove(dir+"/"+base))
	}
	return errors.Join(err, r.capture.fs.Remove(dir))
}

// examine has all images so far examined. The database stands still meanwhile, but for its
// background work, whose images are for the next time.
func (r *crashRun) examine() error {
	points := make(chan *crashPoint)
	var workers sync.WaitGroup
	var mu sync.Mutex
	var failed error
	for range runtime.GOMAXPROCS(0) {
		workers.Go(func() {
			for p := range points {
				if err := r.watched(p); err != nil {
					mu.Lock()
					failed = errors.Join(failed, err)
					mu.Unlock()
				}
			}
		})
	}
	all := r.capture.drain()
	for _, p := range all {
		points <- p
		mu.Lock()
		stop := failed != nil
		mu.Unlock()
		if stop || r.exam.over() {
			break
		}
	}
	close(points)
	workers.Wait()
	if len(all) > 0 {
		r.last = all
	}
	return failed
}

// watched examines a point, and keeps an image of it when that does not end.
func (r *crashRun) watched(p *crashPoint) error {
	watchdog := time.AfterFunc(3*time.Minute, func() {
		record := r.exam.record(r.h, p, &p.images[0], errors.New("hangs"))
		dir, _ := record.save(p.images[0].disk)
		buf := make([]byte, 1<<20)
		panic(fmt.Sprintf("%v hangs, kept in %s\n%s", p, dir, buf[:runtime.Stack(buf, true)]))
	})
	defer watchdog.Stop()
	return r.exam.point(r.h, p, 0)
}

// crash goes on with one of the images examined last.
func (r *crashRun) crash() error {
	p := r.last[r.r.IntN(len(r.last))]
	image := &p.images[r.r.IntN(len(p.images))]
	r.did(fmt.Sprintf("crash/%v", image.way))
	known, _ := r.exam.results.Load(image.hash)
	got := known.(*crashResult)
	n, _ := r.h.prefix(got.seq)
	before := r.h
	r.h = new(crashHistory)
	r.h.begin(before, n)
	if len(got.copies) > 0 {
		c := &crashCopy{Dir: got.copies[0], Seq: r.h.copies[got.copies[0]]}
		c.done.Store(true)
		r.h.copy.Store(c)
	}
	r.mem = image.disk
	return nil
}

// examineKept examines an image that was kept when a test failed.
func examineKept(t *testing.T, dir string) {
	var record crashRecord
	disk, err := record.load(dir)
	if err != nil {
		t.Fatal(err)
	}
	t.Logf("it failed with: %s\nat %s, %s", record.Failure, record.Point, record.Way)
	h := &crashHistory{fresh: record.Commits, copies: record.Copies}
	if err := h.settle(); err != nil {
		t.Fatal(err)
	}
	image := crashImage{disk: disk}
	if record.KeepAll {
		image.way.mode = vfs.KeepAll
	} else {
		image.way.mode = vfs.KeepNone
	}
	p := &crashPoint{at: "kept: ", demand: record.Demand, images: []crashImage{image}}
	exam := &crashExam{opts: record.Options, compound: func(_ uint64, depth int) int {
		return max(0, 2-depth)
	}, over: func() bool { return false }}
	if err := exam.image(h, p, &p.images[0], 0); err != nil {
		t.Fatal(err)
	}
}
