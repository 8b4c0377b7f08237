package lsm

import (
	"context"
	"fmt"
	"math/rand/v2"
	"testing"

	"kvd/lsm/ingest"
	"kvd/lsm/vfs"
)

// The model numbers its keys from 1 to txnModelKeys-1. As a bound, 0 and txnModelKeys are unbounded.
const txnModelKeys = 40

type (
	modelState [txnModelKeys]string // "" is absent; no value is written twice
	modelSet   [txnModelKeys]bool
)

func txnKey(i int) []byte {
	if i == 0 || i == txnModelKeys {
		return nil
	}
	return fmt.Appendf(nil, "k%02d", i)
}

// readWriter is what Txn and IndexedBatch have in common.
type readWriter interface {
	Put(key, value []byte) error
	Delete(key []byte) error
	DeleteRange(lower, upper []byte) error
	Get(key []byte) ([]byte, error)
	Has(key []byte) (bool, error)
	NewIter(IterOptions) *Iter
}

// modelClient is a transaction or an indexed batch, and what the model expects of it.
type modelClient struct {
	readWriter
	base    *modelState // the snapshot, or the live state for a batch
	own     modelState
	wrote   modelSet
	depends modelSet // keys whose state in base the client has learned
	passed  modelSet // keys that may be in its read set
	changed modelSet // keys that others have written since it began
	iters   []*modelIter
}

type modelIter struct {
	*Iter
	view         modelState
	wrote        modelSet
	lower, upper int
	at           int // 0 if not positioned
}

func (c *modelClient) view() modelState {
	view := *c.base
	for i, wrote := range c.wrote {
		if wrote {
			view[i] = c.own[i]
		}
	}
	return view
}

type txnModel struct {
	*testing.T
	*rand.Rand
	db                 *DB
	state              modelState
	clients            [4]*modelClient
	values             int
	commits, conflicts int
}

func (m *txnModel) must(err error) {
	m.Helper()
	if err != nil {
		m.Fatal(err)
	}
}

func (m *txnModel) key() int { return 1 + m.IntN(txnModelKeys-1) }

func (m *txnModel) bounds(width int) (lower, upper int) {
	lower = max(m.IntN(txnModelKeys+3)-3, 0)
	return lower, min(lower+1+m.IntN(width), txnModelKeys)
}

func (m *txnModel) write(c *modelClient) {
	switch i, kind := m.key(), m.IntN(10); {
	case kind < 6:
		m.values++
		c.own[i], c.wrote[i] = fmt.Sprint(m.values), true
		m.must(c.Put(txnKey(i), []byte(c.own[i])))
	case kind < 9:
		c.own[i], c.wrote[i] = "", true
		m.must(c.Delete(txnKey(i)))
	default:
		lower, upper := m.bounds(10)
		for i := lower; i < upper; i++ {
			c.own[i], c.wrote[i] = "", true
		}
		m.must(c.DeleteRange(txnKey(lower), txnKey(upper)))
	}
}

func (m *txnModel) get(c *modelClient) {
	i := m.key()
	want := c.view()[i]
	got, err := c.Get(txnKey(i))
	has, hasErr := c.Has(txnKey(i))
	if string(got) != want || (err == ErrNotFound) != (want == "") || has != (want != "") || hasErr != nil {
		m.Fatalf("key %d: Get = %q, %v; Has = %v, %v; want %q", i, got, err, has, hasErr, want)
	}
	if !c.wrote[i] {
		c.depends[i], c.passed[i] = true, true
	}
}

// move makes one random move, and marks the keys up to the one where the iterator must stop.
func (m *txnModel) move(c *modelClient, it *modelIter) {
	var ok bool
	from, step, key := 0, 1, m.key()
	switch kind := m.IntN(12); {
	case kind == 0:
		ok, from = it.First(), it.lower
	case kind == 1:
		ok, from, step = it.Last(), it.upper-1, -1
	case kind == 2 || it.at == 0 && kind%2 == 0:
		ok, from = it.SeekGE(txnKey(key)), max(key, it.lower)
	case kind == 3 || it.at == 0:
		ok, from, step = it.SeekLT(txnKey(key)), min(key, it.upper)-1, -1
	case kind < 8:
		ok, from = it.Next(), it.at+1
	default:
		ok, from, step = it.Prev(), it.at-1, -1
	}
	it.at = 0
	for i := from; it.at == 0 && it.lower <= i && i < it.upper; i += step {
		c.passed[i], c.depends[i] = true, c.depends[i] || !it.wrote[i]
		if it.view[i] != "" {
			it.at = i
		}
	}
	if ok != (it.at != 0) || ok && (string(it.Key()) != string(txnKey(it.at)) || string(it.Value()) != it.view[it.at]) {
		m.Fatalf("a move by %d from %d in [%d, %d) returned %v, %v; want key %d", step, from, it.lower, it.upper, ok,
			it.Err(), it.at)
	}
	if ok && step < 0 { // the smallest key counts as the end
		i := it.at - 1
		for i >= it.lower && it.view[i] == "" {
			i--
		}
		for j := it.lower; i < it.lower && j < it.at; j++ {
			c.passed[j] = true
		}
	}
}

func (m *txnModel) iterate(c *modelClient) {
	if len(c.iters) == 0 || m.IntN(3) == 0 {
		it := &modelIter{view: c.view(), wrote: c.wrote}
		it.lower, it.upper = m.bounds(txnModelKeys)
		it.Iter = c.NewIter(IterOptions{Lower: txnKey(it.lower), Upper: txnKey(it.upper)})
		c.iters = append(c.iters, it)
	}
	it := c.iters[m.IntN(len(c.iters))]
	for range 1 + m.IntN(4) {
		m.move(c, it)
	}
}

func (m *txnModel) closeIters(c *modelClient) {
	for _, it := range c.iters {
		m.must(it.Close())
	}
	c.iters = nil
}

// applied adds the writes of c to the model.
func (m *txnModel) applied(c *modelClient) {
	for i, wrote := range c.wrote {
		if !wrote {
			continue
		}
		m.state[i] = c.own[i]
		for _, other := range m.clients {
			if other != nil {
				other.changed[i] = true
			}
		}
	}
	c.wrote = modelSet{}
}

// commit checks both directions. A transaction that commits has read what it would have read if it
// had run alone at this moment. One that conflicts has passed a key that was written.
func (m *txnModel) commit(c *modelClient, tx *Txn) {
	m.closeIters(c)
	stale, touched := false, false
	for i := range txnModelKeys {
		stale = stale || c.depends[i] && c.base[i] != m.state[i]
		touched = touched || c.passed[i] && c.changed[i]
	}
	writes := c.wrote != modelSet{}
	switch err := tx.Commit(NoSync); {
	case err == nil && !(stale && writes):
		m.commits++
		m.applied(c)
	case err == ErrConflict && touched && writes:
		m.conflicts++
	default:
		m.Fatalf("Commit = %v; stale reads: %v, passed a written key: %v, writes: %v", err, stale, touched, writes)
	}
}

// step makes one client take one step. Client 0 is an indexed batch, whose commits are plain writes.
func (m *txnModel) step() {
	n := m.IntN(len(m.clients))
	c := m.clients[n]
	switch kind := m.IntN(100); {
	case c == nil && n == 0:
		m.clients[n] = &modelClient{readWriter: m.db.NewIndexedBatch(), base: &m.state}
	case c == nil:
		tx, err := m.db.Begin(true)
		m.must(err)
		m.clients[n] = &modelClient{readWriter: tx, base: new(m.state)}
	case kind < 35:
		m.write(c)
	case kind < 55:
		m.get(c)
	case kind < 75:
		m.iterate(c)
	case kind < 92 && n == 0: // its iterators stay open
		m.must(c.readWriter.(*IndexedBatch).Commit(NoSync))
		m.applied(c)
	case kind < 92:
		m.commit(c, c.readWriter.(*Txn))
		m.clients[n] = nil
	case kind < 95:
		m.closeIters(c)
	case kind < 96:
		m.ingest()
	case kind < 98: // more entries than a commit scans under the lock
		m.fill()
	case kind < 99:
		m.must(m.db.Flush())
	default:
		m.must(m.db.Compact(context.Background(), nil, nil))
	}
}

// ingest writes one key by ingestion, and sometimes another by its overlay.
func (m *txnModel) ingest() {
	c, i, j := &modelClient{}, m.key(), m.key()
	m.values++
	c.own[i], c.wrote[i] = fmt.Sprint(m.values), true
	builder, err := ingest.NewBuilder("external", ingest.Options{FS: m.db.baseFS})
	m.must(err)
	m.must(builder.Put(txnKey(i), []byte(c.own[i])))
	paths, err := builder.Finish()
	m.must(err)
	var o IngestOptions
	if m.IntN(2) == 0 {
		c.own[j], c.wrote[j] = "", true
		o.Overlay = func(b *Batch, _ func([]byte) ([]byte, error)) error {
			b.Delete(txnKey(j))
			return nil
		}
	}
	m.must(m.db.Ingest(m.Context(), paths, o))
	m.applied(c)
}

func (m *txnModel) fill() {
	c := &modelClient{}
	c.wrote[txnModelKeys-1] = true
	var b Batch
	for range lockedScanEntries + 1 {
		b.Delete(txnKey(txnModelKeys - 1))
	}
	m.must(m.db.Apply(&b, NoSync))
	m.applied(c)
}

// Random interleavings of transactions, an indexed batch, ingestions, flushes and compactions match a
// serial model.
func TestTxnModel(t *testing.T) {
	commits, conflicts := 0, 0
	for seed := range uint64(6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			o := tinyOptions(vfs.NewMem())
			o.MemtableBytes <<= seed % 3 * 3
			m := &txnModel{T: t, Rand: rand.New(rand.NewPCG(seed, 1)), db: mustOpen(t, "data", o)}
			pauseCompactions(m.db)
			for range 3000 {
				m.step()
			}
			for _, c := range m.clients {
				if c != nil {
					m.closeIters(c)
					if tx, ok := c.readWriter.(*Txn); ok {
						tx.Discard()
					}
				}
			}
			for i := 1; i < txnModelKeys; i++ {
				if got, _ := m.db.Get(txnKey(i)); string(got) != m.state[i] {
					t.Errorf("key %d is %q, want %q", i, got, m.state[i])
				}
			}
			mustClose(t, m.db)
			commits, conflicts = commits+m.commits, conflicts+m.conflicts
		})
	}
	if !t.Failed() && (commits < 100 || conflicts < 100) {
		t.Errorf("only %d commits and %d conflicts", commits, conflicts)
	}
}
