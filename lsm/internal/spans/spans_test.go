package spans

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/lsm/internal/rangedel"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// Commits and scans are interleaved step by step. No reader may skip a span that contains a key
// visible to it.
func TestTombstoneSpansAgainstModel(t *testing.T) {
	for seed := range uint64(300) {
		r := rand.New(rand.NewPCG(seed, 3))
		m := &holeModel{t: t, seed: seed, r: r, keys: 4 + r.IntN(30)}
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

// holeModel has the steps of commits in progress, in their order, and of scans.
type holeModel struct {
	t        *testing.T
	seed     uint64
	r        *rand.Rand
	set      Set
	lastSeq  sstable.Seq
	keys     int
	versions [][]holeVersion // by key
	visible  uint64
	commits  []*holeCommit // not visible yet, oldest first
	scans    []*holeScan
}

type holeCommit struct {
	seq uint64
	b   kv.Batch
	cut bool
}

type holeScan struct {
	seq  uint64
	list *List
}

func (m *holeModel) TryLock() (sstable.Seq, bool) { return m.lastSeq, true }
func (m *holeModel) Unlock()                      {}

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
		c := &holeCommit{seq: uint64(m.lastSeq) + 1}
		key, put := m.r.IntN(m.keys), m.r.IntN(4) == 0
		if put {
			c.b.Put(modelKey(key), nil)
		} else {
			c.b.Delete(modelKey(key))
		}
		m.lastSeq++
		m.versions[key] = append(m.versions[key], holeVersion{c.seq, put})
		m.commits = append(m.commits, c)
	case 2, 3: // one cuts
		if len(m.commits) > 0 {
			c := m.commits[m.r.IntN(len(m.commits))]
			if !c.cut {
				m.set.Put(kv.ContentOf(&c.b).Record, sstable.Seq(c.seq))
				c.cut = true
			}
		}
	case 4: // the oldest becomes visible
		if len(m.commits) > 0 && m.commits[0].cut {
			m.visible = m.commits[0].seq
			m.commits = m.commits[1:]
		}
	case 5: // a scan begins
		m.scans = append(m.scans, &holeScan{m.visible, m.set.Load()})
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
		if h := s.list.Over(modelKey(key), sstable.Seq(s.seq)); h != nil && m.alive(key, s.seq) {
			m.t.Fatalf("seed %d: a reader at %d sees %d, which is in a hole since %d from %q to %q",
				m.seed, s.seq, key, h.since, h.Lower, h.Upper)
		}
	}
	upper := modelKey(to)
	if to == m.keys {
		upper = nil
	}
	m.set.Record(modelKey(from), upper, sstable.Seq(s.seq), 0, 32, m)
	if l := m.set.Load(); l != nil {
		for i, h := range l.spans {
			if !rangedel.Before(h.Lower, h.Upper) || i > 0 && rangedel.Before(h.Lower, l.spans[i-1].Upper) {
				m.t.Fatalf("seed %d: hole %d from %q to %q", m.seed, i, h.Lower, h.Upper)
			}
		}
	}
}

// A batch leaves a span for each range that it deletes, unless it then writes into that range.
func TestRecordDeletedOmitsRewrittenRanges(t *testing.T) {
	var b kv.Batch
	b.Put(modelKey(1), nil)
	b.DeleteRange(modelKey(0), modelKey(3))
	b.DeleteRange(modelKey(5), nil)
	b.Put(modelKey(3), nil)
	b.Put(modelKey(5), nil)
	m := &holeModel{lastSeq: 5}
	m.set.RecordDeleted(kv.ContentOf(&b).Record, 5, m)
	for key := range 8 {
		if got := m.set.Load().Over(modelKey(key), 5) != nil; got != (key < 3) {
			t.Errorf("key %d is in a span: %v", key, got)
		}
		if m.set.Load().Over(modelKey(key), 4) != nil {
			t.Errorf("an older reader skips key %d", key)
		}
	}
	if m.set.Clear(); m.set.Load().Over(modelKey(0), 5) != nil {
		t.Error("a span is left after Clear")
	}
}
