package cas

import (
	"math"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// Corruption may cost linearizability, but must not violate an invariant of a single node: an
// assertion that trusted its peers or its disk would report their faults as its own.
func TestCorruptInputViolatesNoInvariant(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	first := testform.Seed(t)
	var st stats
	for seed := first; seed < first+testform.Size[uint64](30, 100, 400); seed++ {
		w := begin(seed, rules{transacts: seed%4 > 0, removes: seed%4 == 3, readsOwnStore: seed%2 == 1}, &st)
		func() {
			defer func() {
				if fault := recover(); fault != nil {
					t.Errorf("seed %d", seed)
					panic(fault)
				}
			}()
			for w.now = 1; w.now < 2000; w.now++ {
				if len(w.ops) < 14 && w.rng.IntN(60) == 0 {
					w.issue(w.draw(), int8(w.rng.IntN(keys)))
				}
				if w.rng.IntN(20) == 0 {
					w.corrupt()
				}
				w.randomEvent()
			}
		}()
	}
	if st.takeovers == 0 {
		t.Error("no node became the leader")
	}
}

// corrupt changes one field of a message in transit, or of the state of an acceptor.
func (w *world) corrupt() {
	if len(w.pool) == 0 {
		return
	}
	sent := &w.pool[w.rng.IntN(len(w.pool))].about
	m, disk := *sent, &w.ns[w.rng.IntN(nodes)].live
	stored := &disk.recs[w.rng.IntN(len(disk.recs))]

	numbers := []*uint64{&m.Round, &m.ID, &m.Gen, &m.Last, &m.Copied, &disk.Promised, &disk.Copied, &disk.Gen,
		(*uint64)(&m.Leader), (*uint64)(&m.Record.At), (*uint64)(&m.Record.Version), (*uint64)(&stored.At)}
	switch i := w.rng.IntN(len(numbers) + 5); i - len(numbers) {
	case 0:
		m.Kind = Kind(1 + w.rng.IntN(int(Compared)))
	case 1:
		m.Verdict = Verdict(w.rng.IntN(int(Failed) + 1))
	case 2:
		m.Key = [][]byte{nil, keyNames[0], keyNames[1], CommitKey(0)}[w.rng.IntN(4)]
	case 3:
		m.IsVote = !m.IsVote
	case 4: // a commit record that repeats a key
		if commit := &disk.recs[keys]; commit.At != 0 {
			entry := Record{Version: commit.At, Value: []byte("1")}
			commit.Value = appendCommitEntry(appendCommitEntry(nil, "a", &entry), "a", &entry)
			commit.Deleted = false
		}
	default:
		n := *numbers[i]
		*numbers[i] = []uint64{0, n - 1, n + 1, n + 1<<sequenceBits, 1 << 40, math.MaxUint64}[w.rng.IntN(6)]
	}

	if decoded, err := DecodeMessage(m.AppendTo(nil)); err == nil {
		*sent = decoded
	}
}
