package hashpages

import (
	"bytes"
	"maps"
	"testing"

	"kvd/replication/localtxn"
)

// stagedBatch runs a command on a copy of the store. It stages the rewritten parts in the store itself, and returns the
// commit.
func (m *memoryTxn) stagedBatch(command func(txn *memoryTxn)) (commit func()) {
	next := newMemoryTxn()
	next.data = maps.Clone(m.data)
	command(next)

	s := NewStaging(m, testKey, m.data[string(testKey)].Value)
	marker, value := s.Marker()
	for key, held := range next.data {
		stored := m.data[key].Value
		if stored != nil && !bytes.Equal(stored, held.Value) && s.Accepts([]byte(key), stored, held.Value) {
			m.Put([]byte(key), must(s.Stage(stored, held.Value)), 0)
			next.data[key] = m.data[key]
		}
	}
	m.Put(marker, value, 0)
	m.Put(testKey, s.Root(), 0)
	return func() { m.data = next.data }
}

func TestStagedBatchIsVisibleOnlyAfterItsCommit(t *testing.T) {
	txn := newMemoryTxn()
	fields := append(numbered(0, 2000, 20), numbered(2000, 2003, 3000)...)
	must(txn.open(testKey).Set(fields...))
	want := mapOf(fields)
	expect := func(when string) {
		t.Helper()
		exported, _, err := Read(txn.fetch, testKey)
		if !maps.Equal(mapOf(must(txn.open(testKey).All(true))), want) || !maps.Equal(mapOf(exported), want) {
			t.Fatalf("the hash differs %s: %v", when, err)
		}
	}

	for i, isCommitted := range []bool{true, true, false, false, true, true} {
		batch := append(numbered(1500+100*i, 1900+100*i, 21+i), numbered(2001, 2002, 3001+i)...)
		commit := txn.stagedBatch(func(txn *memoryTxn) { must(txn.open(testKey).Set(batch...)) })
		expect("before the commit")
		if isCommitted {
			commit()
			maps.Copy(want, mapOf(batch))
			expect("after the commit")
		}
		if r := must(decodeRoot(txn.data[string(testKey)].Value)); r.hasMarkers != (i >= 2) {
			t.Errorf("after batch %d, hasMarkers is %v", i, r.hasMarkers)
		}

		must(txn.open(testKey).Set(numbered(i, i+1, 5)...))
		maps.Copy(want, mapOf(numbered(i, i+1, 5)))
		expect("after an ordinary write")
	}
}

// The export has read the root before the staging began.
func TestExportSeesNoStagedBatch(t *testing.T) {
	txn := newMemoryTxn()
	fields := numbered(0, 2000, 20)
	must(txn.open(testKey).Set(fields...))
	requests := 0
	exported, _, err := Read(func(keys [][]byte) ([]localtxn.Held, error) {
		if requests++; requests == 2 {
			txn.stagedBatch(func(txn *memoryTxn) { must(txn.open(testKey).Set(numbered(0, 5, 19)...)) })
		}
		return txn.fetch(keys)
	}, testKey)
	if err != nil || !maps.Equal(mapOf(exported), mapOf(fields)) {
		t.Errorf("the export differs: %v", err)
	}
}

func FuzzDecodeStaged(f *testing.F) {
	s := NewStaging(nil, testKey, buildTable(HashKind, testKey, ID{}, ID{}, numbered(0, 9, 9)).root.encode())
	f.Add(must(s.Stage([]byte("old page"), []byte("new page")))[len(stagedMark):])
	f.Fuzz(func(t *testing.T, b []byte) {
		if p, err := decodeStaged(b); err == nil && len(p.old)+len(p.next) > maxStagedBytes {
			t.Errorf("%d bytes become %d", len(b), len(p.old)+len(p.next))
		}
	})
}
