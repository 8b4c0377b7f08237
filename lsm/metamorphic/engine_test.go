package metamorphic

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
)

// database is the interface that a list runs against. It is implemented by lsm.DB and by the deliberately faulty
// wrappers in faulty_test.go.
type database interface {
	Put(key, value []byte, d lsm.Durability) error
	PutExpiring(key, value []byte, expires time.Time, d lsm.Durability) error
	Delete(key []byte, d lsm.Durability) error
	DeleteRange(lower, upper []byte, d lsm.Durability) error
	Apply(b *lsm.Batch, d lsm.Durability) error
	Ingest(ctx context.Context, paths []string, o lsm.IngestOptions) error
	reader
	MultiGet(keys [][]byte) ([][]byte, error)
	Begin(writable bool) (*lsm.Txn, error)
	UpdateContext(ctx context.Context, d lsm.Durability, fn func(*lsm.Txn) error) error
	View(fn func(*lsm.Txn) error) error
	NewIndexedBatch() *lsm.IndexedBatch
	NewSnapshot() *lsm.Snapshot
	Flush() error
	Compact(ctx context.Context, lo, hi []byte) error
	Checkpoint(dir string) error
	Check() error
	Scrub(ctx context.Context) (lsm.ScrubReport, error)
	Metrics() lsm.Metrics
	Close() error
}

// reader is implemented by databases, snapshots, transactions and indexed batches.
type reader interface {
	Get(key []byte) ([]byte, error)
	Has(key []byte) (bool, error)
	NewIter(o lsm.IterOptions) *lsm.Iter
}

// opened is the database or an open checkpoint.
type opened struct {
	database
	dir      string
	readOnly bool
	sequence uint64 // from the last call of Metrics

	compacting sync.WaitGroup
	compactErr atomic.Pointer[error] // error of any background compaction
}

type openIter struct {
	*lsm.Iter
	of  string
	txn *openTxn // nil unless it reads a transaction or an indexed batch
}

// engine replays a list against a database under one plan.
type engine struct {
	plan  plan
	wrap  func(*lsm.DB) database // nil for the unmodified database
	trace *trace
	mem   *vfs.Mem
	store tier.Store // nil unless the plan uses tiering
	opens int
	step  int

	targets map[string]*opened
	snaps   map[string]*lsm.Snapshot
	iters   map[string]*openIter
	txns    map[string]*openTxn

	hadSnapshot  bool // a snapshot may have made a compaction keep old versions
	hadIngestion bool // an ingestion can put tables into any level

	// The number of operations that survive a power loss, and a process crash.
	durable, written int

	interrupter interrupter
	rewrites    atomic.Int64 // becomes stats.valueRewrites

	stats
}

// mismatch describes a result that differs from the model's.
type mismatch struct {
	plan      plan
	at        int // index of the operation; len(ops) for the final check
	op        op
	got, want string
}

func (m *mismatch) String() string {
	return fmt.Sprintf("op %d, %s\n\t%s gives  %s\n\tthe model says  %s", m.at+1, m.op, m.plan.name,
		m.got, m.want)
}

// replay runs a list under a plan. It returns the first difference from the model, or nil.
func replay(ops []op, t *trace, p plan, wrap func(*lsm.DB) database, f *stats) *mismatch {
	e := &engine{plan: p, wrap: wrap, trace: t, mem: vfs.NewMem()}
	e.targets = map[string]*opened{}
	e.snaps = map[string]*lsm.Snapshot{}
	e.iters = map[string]*openIter{}
	e.txns = map[string]*openTxn{}
	e.levels = map[string]int{}
	if slices.ContainsFunc(p.sets, func(s settings) bool { return s.tier > 0 }) {
		e.store = new(memoryStore)
	}
	defer func() {
		e.valueRewrites = e.rewrites.Load()
		f.add(&e.stats)
	}()
	end := op{"the end"}
	if err := e.open("db", "data", false); err != nil {
		return &mismatch{p, -1, op{"open"}, err.Error(), "ok"}
	}
	for i, o := range ops {
		e.step = i
		if got := e.doRecovering(o); got != t.history[i] {
			if !strings.HasPrefix(got, "panic") {
				_ = e.closeAll() // report the mismatch instead
			}
			return &mismatch{p, i, o, got, t.history[i]}
		}
		e.operations++
	}
	e.step = len(ops)
	if err := e.finish(); err != nil {
		return &mismatch{p, len(ops), end, err.Error(), "ok"}
	}
	return nil
}

// doRecovering runs an operation and converts a panic into a result, so that the list can be shrunk.
func (e *engine) doRecovering(o op) (result string) {
	defer func() {
		if r := recover(); r != nil {
			result = fmt.Sprintf("panic: %v", r)
		}
	}()
	durable := e.durable
	result = e.do(o)
	if err := e.checkInterruption(durable); err != nil {
		return fmt.Sprintf("%s, but after a power loss during it: %v", result, err)
	}
	if e.shouldCheck(o) {
		if err := e.check(); err != nil {
			return fmt.Sprintf("%s, but check finds: %v", result, err)
		}
	}
	return result
}

// shouldCheck reports whether to run DB.Check after an operation. It does so after every operation that changes the LSM
// tree, and periodically after those that may trigger background work.
func (e *engine) shouldCheck(o op) bool {
	switch o[0] {
	case "flush", "compact", "checkpoint", "reopen", "crash", "ingest":
		return true
	case "put", "delete", "deleterange", "batch", "take", "close", "drop", "commit":
		return e.step%checkEvery == 0
	}
	return false
}

const checkEvery = 4

// withoutIngestion is appended to a plan's name in stats.levels for the levels used before the first ingestion.
const withoutIngestion = " without ingestion"

func (e *engine) check() error {
	var errs []error
	for _, name := range slices.Sorted(maps.Keys(e.targets)) {
		t := e.targets[name]
		if err := t.Check(); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", name, err))
		}
		m := t.Metrics()
		e.remote += int64(min(m.Tier.Tables, 1))
		for level, l := range m.Levels {
			if l.Tables > 0 {
				e.levels[e.plan.name] |= 1 << level
			}
			if l.Tables > 0 && !e.hadIngestion {
				e.levels[e.plan.name+withoutIngestion] |= 1 << level
			}
		}
	}
	return errors.Join(errs...)
}

func (e *engine) open(name, dir string, readOnly bool) error {
	o := e.plan.at(e.opens).options(e.mem, e.store)
	if name == "db" {
		o.FS = e.interrupter.watch(e.mem)
	}
	o.ReadOnly = readOnly
	o.OnEvent = e.observe
	e.opens++
	db, err := lsm.Open(dir, o)
	if err != nil {
		return fmt.Errorf("open %s: %w", dir, err)
	}
	e.recoveries++
	if !o.SeparateValues && db.Metrics().ValueFiles.Tables > 0 {
		e.inherited++
	}
	t := &opened{database: db, dir: dir, readOnly: readOnly}
	if e.wrap != nil {
		t.database = e.wrap(db)
	}
	e.targets[name] = t
	return nil
}

// close closes a target, with its iterators, snapshots and transactions.
func (e *engine) close(name string) error {
	var errs []error
	for slot, it := range e.iters {
		if it.of == name {
			errs = append(errs, it.Close())
			delete(e.iters, slot)
		}
	}
	if name == "db" {
		for slot, s := range e.snaps {
			errs = append(errs, s.Close())
			delete(e.snaps, slot)
		}
	}
	t := e.targets[name]
	delete(e.targets, name)
	e.reopens += int64(t.Metrics().FileReopens)
	errs = append(errs, t.Close())
	if name == "db" { // Close does not wait for transactions
		for _, tx := range e.txns {
			errs = append(errs, tx.discard())
		}
		clear(e.txns)
	}
	t.compacting.Wait()
	if err := t.compactErr.Load(); err != nil {
		errs = append(errs, *err)
	}
	return errors.Join(errs...)
}

func (e *engine) closeAll() error {
	var errs []error
	for _, name := range slices.Collect(maps.Keys(e.targets)) {
		errs = append(errs, e.close(name))
	}
	if n := e.mem.OpenFiles(); n != 0 {
		errs = append(errs, fmt.Errorf("%d files are left open", n))
	}
	return errors.Join(errs...)
}

// finish closes and reopens the database at the end of a list, checks its contents, and closes it again.
func (e *engine) finish() error {
	if err := e.closeAll(); err != nil {
		return err
	}
	if err := e.open("db", "data", false); err != nil {
		return err
	}
	got, err := pairsOf(e.targets["db"].NewIter(lsm.IterOptions{}), "forward")
	if err == nil && !samePairs(got, e.trace.after[e.step]) {
		err = fmt.Errorf("opened at the end %s, want %s", listing(got),
			listing(e.trace.after[e.step]))
	}
	return errors.Join(err, e.check(), e.closeAll())
}

func (e *engine) markDurable() { e.durable, e.written = e.step+1, e.step+1 }

// result returns the history line for an operation that returns only an error.
func result(err error) string {
	if err == nil {
		return "ok"
	}
	if k, ok := errors.AsType[*lsm.KeySizeError](err); ok {
		return fmt.Sprintf("key of %d bytes refused", k.Bytes)
	}
	if v, ok := errors.AsType[*lsm.ValueSizeError](err); ok {
		return fmt.Sprintf("value of %d bytes refused", v.Bytes)
	}
	if _, ok := errors.AsType[*lsm.RangeError](err); ok {
		return "range refused"
	}
	if errors.Is(err, lsm.ErrNotFound) {
		return "not found"
	}
	if errors.Is(err, lsm.ErrReadOnly) || errors.Is(err, lsm.ErrTxnReadOnly) {
		return "read only"
	}
	if errors.Is(err, lsm.ErrConflict) {
		return "conflict"
	}
	if errors.Is(err, lsm.ErrIterOpen) {
		return "iterator open"
	}
	return err.Error()
}

func (e *engine) do(o op) string {
	switch o[0] {
	case "put", "delete", "deleterange", "batch", "take":
		return e.write(o)
	case "get":
		return e.get(o)
	case "multiget":
		return e.multiGet(o)
	case "ingest":
		return e.ingest(o)
	case "begin":
		return e.begin(o)
	case "commit":
		return e.commit(o)
	case "discard":
		return e.discard(o[1])
	case "snapshot":
		if s := e.snaps[o[1]]; s != nil {
			_ = s.Close()
		}
		e.snaps[o[1]] = e.targets["db"].NewSnapshot()
		e.hadSnapshot = true
		return "ok"
	case "drop":
		return e.drop(o[1])
	case "iter", "first", "last", "seekge", "seeklt", "next", "prev", "close":
		return e.iterate(o)
	case "scan":
		return e.scan(o)
	case "flush":
		e.markDurable()
		return result(e.targets["db"].Flush())
	case "compact":
		return e.compact(o)
	case "compacting":
		e.compacting(o)
		return "ok"
	case "checkpoint":
		return e.checkpoint(o)
	case "leave":
		return e.leave(o[1])
	case "reopen":
		e.markDurable()
		if err := e.close("db"); err != nil {
			return err.Error()
		}
		return e.openAndList("db", "data", false)
	case "readonly":
		return e.reopenReadOnly()
	case "crash":
		return e.crash(o)
	case "interrupt":
		return e.interrupt(o)
	case "metrics":
		return e.metrics()
	case "scrub":
		report, err := e.targets["db"].Scrub(context.Background())
		if err == nil && report.Found > 0 {
			return fmt.Sprintf("damage: %+v", report)
		}
		return result(err)
	}
	return "no such verb"
}

func (e *engine) drop(name string) string {
	s := e.snaps[name]
	if s == nil {
		return skipped
	}
	delete(e.snaps, name)
	err := s.Close()
	if again := s.Close(); !errors.Is(again, lsm.ErrClosed) {
		return fmt.Sprintf("a second close: %v", again)
	}
	return result(err)
}

func (e *engine) scan(o op) string {
	it := e.newIter(o[1], o[2], o[3], o.keysOnly())
	if it == nil {
		return skipped
	}
	pairs, err := pairsOf(it, o[4])
	if err != nil {
		return err.Error()
	}
	return listing(pairs)
}

// durability returns the level that an operand names, unless the plan overrides it.
func (e *engine) durability(word string) lsm.Durability {
	if forced := e.plan.at(e.opens - 1).durability; forced >= 0 {
		return lsm.Durability(forced)
	}
	return durabilities[word]
}

// acknowledge records what survives a crash after a write to the database has returned err.
func (e *engine) acknowledge(d lsm.Durability, err error) string {
	if err == nil && d == lsm.Sync {
		e.durable = e.step + 1
	}
	if err == nil && d != lsm.NoSync {
		e.written = e.step + 1
	}
	return result(err)
}

// batchOf adds writes to b and returns b.
func batchOf(b *lsm.Batch, writes []write) *lsm.Batch {
	for _, w := range writes {
		switch w.verb {
		case "put":
			b.Put(keyOf(w.key), valueOf(w.value))
		case "delete":
			b.Delete(keyOf(w.key))
		default:
			b.DeleteRange(boundOf(w.key), boundOf(w.value))
		}
	}
	return b
}

// isExpiring reports whether to replace a put or a delete by an expiring write with the same effect. The choice does
// not depend on the position of o, so that shrinking preserves it. The faulty wrappers need the original calls.
func (e *engine) isExpiring(o op) bool {
	return e.plan.at(e.opens-1).expiry && e.wrap == nil && o[len(o)-1] != "async"
}

func (e *engine) write(o op) string {
	if tx := e.txns[o[1]]; tx != nil && o[0] != "take" {
		return result(tx.write(writesOf(o)))
	}
	t := e.targets[o[1]]
	if t == nil {
		return skipped
	}
	at := 2
	if o[0] != "batch" {
		at = len(o) - 1
	}
	d := e.durability(o[at])
	if o[1] != "db" {
		d = lsm.Sync // makes a checkpoint's contents after a crash predictable
	}
	var err error
	switch verb := o[0]; {
	case verb == "put" && e.isExpiring(o):
		err = t.PutExpiring(keyOf(o[2]), valueOf(o[3]), time.Now().AddDate(1, 0, 0), d)
	case verb == "put":
		err = t.Put(keyOf(o[2]), valueOf(o[3]), d)
	case verb == "delete" && e.isExpiring(o):
		err = t.PutExpiring(keyOf(o[2]), []byte("expired"), time.Unix(1, 0), d)
	case verb == "delete":
		err = t.Delete(keyOf(o[2]), d)
	case verb == "deleterange":
		err = t.DeleteRange(boundOf(o[2]), boundOf(o[3]), d)
	case verb == "take":
		err = take(t, o, d)
	default:
		err = t.Apply(batchOf(new(lsm.Batch), writesOf(o)), d)
	}
	if o[1] == "db" {
		return e.acknowledge(d, err)
	}
	return result(err)
}

func take(t *opened, o op, d lsm.Durability) error {
	var b lsm.Batch
	it := t.NewIter(lsm.IterOptions{})
	move, next := it.First, it.Next
	if o[3] == "last" {
		move, next = it.Last, it.Prev
	}
	for n, _ := strconv.Atoi(o[2]); b.Len() < n && move(); move = next {
		b.Delete(it.Key())
	}
	if err := it.Close(); err != nil {
		return err
	}
	if b.Len() == 0 && t.readOnly {
		return lsm.ErrReadOnly
	}
	return t.Apply(&b, d)
}

// reader returns nil if the handle is not open.
func (e *engine) reader(name string) reader {
	if s := e.snaps[name]; s != nil {
		return s
	}
	if t := e.txns[name]; t != nil {
		return t.readWriter
	}
	if t := e.targets[name]; t != nil {
		return t.database
	}
	return nil
}

// get looks up a key with Get, and checks that GetTo and Has agree.
func (e *engine) get(o op) string {
	key, r := keyOf(o[2]), e.reader(o[1])
	if r == nil {
		return skipped
	}
	v, err := r.Get(key)
	if r, ok := r.(interface {
		GetTo(dst, key []byte) ([]byte, error)
	}); ok {
		to, errTo := r.GetTo([]byte("to"), key)
		if result(err) != result(errTo) || string(to) != "to"+string(v) {
			return fmt.Sprintf("get: %s, %v; to: %s, %v", digest(v), err, digest(to), errTo)
		}
	}
	switch has, errHas := r.Has(key); {
	case errHas != nil || has != (err == nil):
		return fmt.Sprintf("get: %s, %v; has: %t, %v", digest(v), err, has, errHas)
	case err != nil:
		return result(err)
	case v == nil:
		return "nil"
	}
	return digest(v)
}

func (e *engine) multiGet(o op) string {
	r, ok := e.reader(o[1]).(interface {
		MultiGet(keys [][]byte) ([][]byte, error)
	})
	if !ok {
		return skipped
	}
	var keys [][]byte
	for _, text := range o[2:] {
		keys = append(keys, keyOf(text))
	}
	values, err := r.MultiGet(keys)
	if err != nil {
		return err.Error()
	}
	texts := make([]string, len(values))
	for i, v := range values {
		if texts[i] = "not found"; v != nil {
			texts[i] = digest(v)
		}
	}
	return strings.Join(texts, ", ")
}

func (e *engine) newIter(of, lo, hi string, keysOnly bool) *lsm.Iter {
	if r := e.reader(of); r != nil {
		return r.NewIter(lsm.IterOptions{Lower: boundOf(lo), Upper: boundOf(hi), KeysOnly: keysOnly})
	}
	return nil
}

// pairsOf drains an iterator.
func pairsOf(it *lsm.Iter, way string) (pairs []pair, err error) {
	add := func(k, v []byte) { pairs = append(pairs, pair{string(k), digest(v), ""}) }
	switch way {
	case "all":
		for k, v := range it.All() {
			add(k, v)
		}
	case "reverse":
		for ok := it.Last(); ok; ok = it.Prev() {
			add(it.Key(), it.Value())
		}
	default:
		for it.First(); it.Valid(); it.Next() {
			add(it.Key(), it.Value())
		}
	}
	return pairs, it.Close()
}

func (e *engine) iterate(o op) string {
	it := e.iters[o[1]]
	if o[0] == "iter" {
		opened := e.newIter(o[2], o[3], o[4], o.keysOnly())
		if opened == nil {
			return skipped
		}
		e.iters[o[1]] = &openIter{opened, ownerOf(o[2]), e.txns[o[2]]}
		if opened.Valid() {
			return "valid before the first move"
		}
		if it != nil {
			return result(it.Close())
		}
		return "ok"
	}
	if it == nil {
		return skipped
	}
	n, move := 1, it.Next
	switch o[0] {
	case "close":
		delete(e.iters, o[1])
		return result(it.Close())
	case "first":
		move = it.First
	case "last":
		move = it.Last
	case "seekge":
		move = func() bool { return it.SeekGE(keyOf(o[2])) }
	case "seeklt":
		move = func() bool { return it.SeekLT(keyOf(o[2])) }
	case "prev":
		move = it.Prev
		fallthrough
	default:
		n, _ = strconv.Atoi(o[2])
	}
	var b strings.Builder
	for range n {
		ok := move()
		if it.Valid() != ok {
			return fmt.Sprintf("the move returns %t, and Valid does not", ok)
		}
		if !ok {
			if err := it.Err(); err != nil {
				return err.Error()
			}
			b.WriteString(" end")
			break
		}
		b.WriteString(" " + shortKey(string(it.Key())) + "=" + digest(it.Value()))
	}
	return "on" + b.String()
}

// compact runs a manual compaction. After a full one, it checks that one level remains, with one version of each live
// key. Older versions that a snapshot pinned may remain until their SSTable is compacted again.
func (e *engine) compact(o op) string {
	e.markDurable()
	t := e.targets["db"]
	err := t.Compact(context.Background(), boundOf(o[1]), boundOf(o[2]))
	if err != nil || o[1] != "-" || o[2] != "-" {
		return result(err)
	}
	return e.compacted(t, true)
}

// compacted checks the result of a full compaction. An automatic compaction may have started a deeper level just as the
// manual one ended. In that case, if again is set, it compacts once more.
func (e *engine) compacted(t *opened, again bool) string {
	levels, entries, m := 0, uint64(0), t.Metrics()
	for _, l := range m.Levels {
		entries += l.Entries
		if l.Tables > 0 {
			levels++
		}
	}
	if levels > 1 && again {
		if err := t.Compact(context.Background(), nil, nil); err != nil {
			return result(err)
		}
		return e.compacted(t, false)
	}
	live := len(e.trace.after[e.step+1])
	if levels > 1 || entries < uint64(live) || entries > uint64(live) && !e.hadSnapshot {
		return fmt.Sprintf("%d entries in %d levels of %d live keys\n%v", entries, levels, live, m)
	}
	return "ok"
}

// compacting starts a compaction that runs concurrently with the rest of the list, until it finishes or the database is
// closed.
func (e *engine) compacting(o op) {
	t := e.targets["db"]
	t.compacting.Go(func() {
		err := t.Compact(context.Background(), boundOf(o[1]), boundOf(o[2]))
		if err != nil && !errors.Is(err, lsm.ErrClosed) && !errors.Is(err, context.Canceled) {
			err = fmt.Errorf("compact beside the list: %w", err)
			t.compactErr.Store(&err)
		}
	})
}

// openAndList opens a target and returns a listing of its contents.
func (e *engine) openAndList(name, dir string, readOnly bool) string {
	if err := e.open(name, dir, readOnly); err != nil {
		return err.Error()
	}
	pairs, err := pairsOf(e.targets[name].NewIter(lsm.IterOptions{}), "forward")
	if err != nil {
		return err.Error()
	}
	return listing(pairs)
}

func (e *engine) checkpoint(o op) string {
	e.leave(o[1])
	e.markDurable()
	dir := fmt.Sprintf("copies/%s-%d", o[1], e.step)
	if err := e.targets["db"].Checkpoint(dir); err != nil {
		return err.Error()
	}
	return e.openAndList(o[1], dir, o[2] == "readonly")
}

// leave closes a checkpoint and removes it.
func (e *engine) leave(name string) string {
	t := e.targets[name]
	if t == nil {
		return skipped
	}
	err := e.close(name)
	names, listErr := e.mem.List(t.dir)
	err = errors.Join(err, listErr)
	for _, base := range names {
		err = errors.Join(err, e.mem.Remove(path.Join(t.dir, base)))
	}
	return result(err)
}

// reopenReadOnly reopens the database read-only, checks it, and then reopens it for writing.
func (e *engine) reopenReadOnly() string {
	e.markDurable()
	if err := e.close("db"); err != nil {
		return err.Error()
	}
	looked := e.openAndList("db", "data", true)
	if e.targets["db"] == nil {
		return looked
	}
	err := e.targets["db"].Put([]byte("k"), nil, lsm.Sync)
	if !errors.Is(err, lsm.ErrReadOnly) {
		return fmt.Sprintf("a put read only: %v", err)
	}
	if err := errors.Join(e.check(), e.close("db")); err != nil {
		return err.Error()
	}
	if opened := e.openAndList("db", "data", false); opened != looked {
		return fmt.Sprintf("read only %s, opened %s", looked, opened)
	}
	return looked
}

func (e *engine) metrics() string {
	snaps := len(e.snaps)
	for _, t := range e.txns {
		if t.kind != "indexed" {
			snaps++
		}
	}
	for name, t := range e.targets {
		m := t.Metrics()
		wrong := ""
		switch {
		case !t.readOnly && m.State != "healthy":
			wrong = "state"
		case name == "db" && m.Snapshots != snaps || name != "db" && m.Snapshots != 0:
			wrong = fmt.Sprintf("snapshots, there are %d", snaps)
		case m.Corruptions != 0:
			wrong = "corruptions"
		case m.MemtablesFrozen > 2 && !t.readOnly || m.MemtableBytes < 0:
			wrong = "memtables"
		case m.Sequence < t.sequence:
			wrong = fmt.Sprintf("sequence, it was %d", t.sequence)
		case m.CompactionMoves > m.Compactions:
			wrong = "moves"
		case m.WriteAmplification() != 0 && m.WriteAmplification() < 1:
			wrong = "write amplification"
		}
		t.sequence = m.Sequence
		for _, l := range append(m.Levels[:], m.ValueFiles) {
			if (l.Tables == 0) != (l.Bytes == 0) || l.Entries < uint64(l.Tables) {
				wrong = "levels"
			}
		}
		if wrong != "" {
			return fmt.Sprintf("%s: metrics: %s\n%+v\n%v", name, wrong, m, m)
		}
	}
	return "ok"
}

// crash simulates a power loss and continues with the surviving disk. The recovered contents must equal those after
// some operation, and include every durable one. Lost writes are then repeated, so that the history continues as under
// the other plans.
func (e *engine) crash(o op) string {
	e.interrupter.schedule(0, 0) // restore passes through contents that the model never has
	seed, _ := strconv.ParseUint(o[2], 10, 64)
	r := rand.New(rand.NewPCG(seed, 1))
	db := e.targets["db"]
	var err error
	switch o[3] {
	case "sync":
		err = db.Apply(new(lsm.Batch), lsm.Sync)
		e.durable, e.written = e.step, e.step
	case "flush":
		err = db.Flush()
		e.durable, e.written = e.step, e.step
	}
	if err != nil {
		return err.Error()
	}
	lo := e.durable
	if mode := crashModes[o[1]]; mode == vfs.KeepAll {
		lo = e.written
	}
	copied := map[string]*opened{}
	for _, c := range copies {
		if t := e.targets[c]; t != nil {
			copied[c] = t
		}
	}
	if err := e.losePower(r, crashModes[o[1]]); err != nil {
		return err.Error()
	}
	got, err := e.recoverAll(o[4:], r)
	if err != nil {
		return err.Error()
	}
	text, err := e.restore(got, lo)
	if err != nil {
		return err.Error()
	}
	for _, c := range copies {
		if t := copied[c]; t != nil {
			text += "; " + e.openAndList(c, t.dir, t.readOnly)
		}
	}
	return text
}

func (e *engine) losePower(r *rand.Rand, mode vfs.CrashMode) error {
	e.crashes++
	image := e.mem.Crash(r, mode)
	err := e.closeAll()
	e.mem = image
	return err
}

// recoverAll opens the crashed database and returns its contents. With the flag "peek", it first opens it read-only.
// With "again", it recovers once more after a second power loss.
func (e *engine) recoverAll(flags []string, r *rand.Rand) (got []pair, err error) {
	look := func(readOnly bool) ([]pair, error) {
		if err := e.open("db", "data", readOnly); err != nil {
			return nil, err
		}
		return pairsOf(e.targets["db"].NewIter(lsm.IterOptions{}), "forward")
	}
	var peeked []pair
	if slices.Contains(flags, "peek") {
		if peeked, err = look(true); err != nil {
			return nil, err
		}
		if err := e.close("db"); err != nil {
			return nil, err
		}
	}
	if got, err = look(false); err != nil {
		return nil, err
	}
	if slices.Contains(flags, "peek") && !samePairs(got, peeked) {
		return nil, fmt.Errorf("read only %s, then %s", listing(peeked), listing(got))
	}
	if slices.Contains(flags, "again") {
		if err := e.losePower(r, vfs.Random); err != nil {
			return nil, err
		}
		first := got
		if got, err = look(false); err != nil {
			return nil, err
		}
		if !samePairs(got, first) {
			return nil, fmt.Errorf("recovered %s, then %s", listing(first), listing(got))
		}
	}
	return got, nil
}

// restore repeats the writes that a crash lost. got must equal the contents after operation lo or a later one.
func (e *engine) restore(got []pair, lo int) (string, error) {
	want := e.trace.after[e.step]
	at := e.step
	for !samePairs(got, e.trace.after[at]) {
		if at--; at < lo {
			return "", fmt.Errorf("recovered %s\nwhich is the contents after none of the ops %d to %d: "+
				"against the last: %s", listing(got), lo, e.step, difference(got, want))
		}
	}
	db := e.targets["db"]
	if at < e.step {
		e.lost++
	}
	for _, p := range got {
		if _, ok := search(want, p.key); !ok {
			if err := db.Delete([]byte(p.key), lsm.NoSync); err != nil {
				return "", err
			}
		}
	}
	for _, p := range want {
		if i, ok := search(got, p.key); ok && got[i].value == p.value {
			continue
		}
		if err := db.Put([]byte(p.key), valueOf(p.text), lsm.NoSync); err != nil {
			return "", err
		}
	}
	if err := db.Apply(new(lsm.Batch), lsm.Sync); err != nil {
		return "", err
	}
	e.markDurable()
	pairs, err := pairsOf(db.NewIter(lsm.IterOptions{}), "reverse")
	slices.Reverse(pairs)
	return listing(pairs), err
}

// difference describes how got differs from want.
func difference(got, want []pair) string {
	var b strings.Builder
	for _, p := range want {
		if i, ok := search(got, p.key); !ok {
			fmt.Fprintf(&b, " %s is missing", shortKey(p.key))
		} else if got[i].value != p.value {
			fmt.Fprintf(&b, " %s is %s, not %s", shortKey(p.key), got[i].value, p.value)
		}
	}
	for _, p := range got {
		if _, ok := search(want, p.key); !ok {
			fmt.Fprintf(&b, " %s is there", shortKey(p.key))
		}
	}
	return b.String()
}
