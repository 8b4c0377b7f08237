package compaction

import (
	"bytes"
	"math/rand/v2"
	"testing"

	"kvd/sstable"
)

// keySeqs models a list of range tombstones as the sequence number that covers each key.
type keySeqs [26]sstable.Seq

func letter(i int) []byte {
	if i == 26 {
		return nil // open
	}
	return []byte{byte('a' + i)}
}

func lettersOf(t *testing.T, r RangeTombstones) (all keySeqs) {
	t.Helper()
	for i, tomb := range r {
		if !before(tomb.Lower, tomb.Upper) || tomb.Seq == 0 ||
			i > 0 && (r[i-1].Upper == nil || bytes.Compare(r[i-1].Upper, tomb.Lower) > 0) {
			t.Fatalf("%v is no list", r)
		}
	}
	left := r
	for i := range all {
		all[i] = left.Over(letter(i))
		if at, in := r.Find(letter(i)); in != (all[i] > 0) || in && r[at].Seq != all[i] {
			t.Fatalf("%v: %q is under %d, %v, going along %d", r, letter(i), at, in, all[i])
		}
	}
	return all
}

func drawRanges(r *rand.Rand, seq sstable.Seq) (list RangeTombstones, all keySeqs) {
	for at := r.IntN(8); at < 26; at += r.IntN(8) {
		end := min(at+1+r.IntN(9), 26)
		s := seq + sstable.Seq(r.IntN(5))
		list = append(list, RangeTombstone{letter(at), letter(end), s})
		for ; at < end; at++ {
			all[at] = s
		}
	}
	return list, all
}

// TestRangeTombstonesAgainstModel compares operations on tombstone lists with a per-key model.
func TestRangeTombstonesAgainstModel(t *testing.T) {
	for seed := range uint64(2000) {
		r := rand.New(rand.NewPCG(seed, 0))
		older, wasOlder := drawRanges(r, 1)
		newer, wasNewer := drawRanges(r, 6)
		for _, c := range []struct {
			name string
			got  RangeTombstones
			want func(older, newer sstable.Seq) sstable.Seq
		}{
			{"onto", newer.Onto(older), func(o, n sstable.Seq) sstable.Seq { return max(o, n) }},
			{"without newer ones", older.Without(newer), func(o, n sstable.Seq) sstable.Seq {
				if n > 0 {
					return 0
				}
				return o
			}},
			{"without older ones", newer.Without(older), func(_, n sstable.Seq) sstable.Seq { return n }},
		} {
			got := lettersOf(t, c.got)
			for i := range got {
				if want := c.want(wasOlder[i], wasNewer[i]); got[i] != want {
					t.Fatalf("seed %d: %v %s %v is %v", seed, newer, c.name, older, c.got)
				}
			}
		}
		mixed, _ := drawRanges(r, 4)
		was, left := lettersOf(t, mixed), lettersOf(t, mixed.Without(newer))
		for i := range left {
			if gone := wasNewer[i] >= was[i]; gone && left[i] != 0 || !gone && left[i] != was[i] {
				t.Fatalf("seed %d: %v without %v is %v", seed, mixed, newer, mixed.Without(newer))
			}
		}
		checkCovers(t, RangeTombstoneStack{newer}, wasNewer, r)
		checkCovers(t, RangeTombstoneStack{older, newer}, lettersOf(t, newer.Onto(older)), r)
	}
}

func checkCovers(t *testing.T, stack RangeTombstoneStack, over keySeqs, r *rand.Rand) {
	t.Helper()
	from := r.IntN(26)
	to := from + r.IntN(26-from)
	m := &sstable.Meta{MaxSeq: sstable.Seq(r.IntN(12))}
	m.Smallest.User, m.Largest.User = letter(from), letter(to)
	covered := true
	for i := from; i <= to; i++ {
		covered = covered && over[i] >= max(m.MaxSeq, 1)
	}
	if got := stack.covers(m); got != covered {
		t.Fatalf("%v covers a table from %q to %q up to %d: %v", stack, letter(from), letter(to), m.MaxSeq, got)
	}
}

// TestPickDropRetriesBusyTable checks that a skipped table is found once it is no longer busy, even
// though the tree is unchanged.
func TestPickDropRetriesBusyTable(t *testing.T) {
	m := &sstable.Meta{Num: 1, Bytes: 1 << 20, Entries: 1, MaxSeq: 5, Object: sstable.ObjectID{Owner: 1}}
	m.Smallest.User, m.Largest.User = []byte("b"), []byte("c")
	l := &Levels{bottomLevel: {m}}
	p := NewPicker(Config{})
	busy := true
	o := &Limits{Deleted: RangeTombstoneStack{{{Lower: []byte("a"), Seq: 9}}}, IsStoreUnreachable: true,
		Busy: func(uint64) bool { return busy }}
	pick := func(want bool, when string) {
		t.Helper()
		if j, ok := p.PickDrop(l, o); ok != want {
			t.Errorf("%s: %v, %v", when, j, ok)
		}
	}
	pick(false, "busy, and away")
	busy = false
	p.Forget()
	pick(false, "away")
	o.IsStoreUnreachable = false
	pick(true, "free")
}

// TestVersionFilterWithRangeTombstone tries every history of up to four versions of a key, every
// position of a range tombstone, and every set of snapshots not older than it. Reads must be
// unchanged, and no deleted entry may survive. The job holds the newest versions, and the rest are
// in deeper levels.
func TestVersionFilterWithRangeTombstone(t *testing.T) {
	for n := 1; n <= 4; n++ {
		for kinds := range 1 << n {
			for inJob := 1; inJob <= n; inJob++ {
				for under := range n + 1 {
					for snapshots := range 1 << (n + 1 - under) {
						reduceUnder(t, n, kinds, inJob, under, snapshots<<under)
					}
				}
			}
		}
	}
}

// reduceUnder checks one history, in which the key has versions 2, 4, and so on. The range
// tombstone deletes the oldest under versions. Bit i of snapshots adds a snapshot after i versions.
func reduceUnder(t *testing.T, n, kinds, inJob, under, snapshots int) {
	var all []entry // newest first
	for s := n; s >= 1; s-- {
		k := sstable.MakeKey([]byte("k"), sstable.Seq(2*s), sstable.Kind(kinds>>(s-1)&1))
		all = append(all, entry{k, []byte{byte('0' + s)}})
	}
	var live []sstable.Seq
	for i := range n + 1 {
		if snapshots>>i&1 == 1 {
			live = append(live, sstable.Seq(2*i+1))
		}
	}
	var below [][]*sstable.Meta
	if inJob < n {
		below = [][]*sstable.Meta{{{Smallest: all[0].key, Largest: all[0].key}}}
	}
	tombstone := RangeTombstone{[]byte("a"), nil, sstable.Seq(2*under + 1)}
	r := makeVersionFilter(live, below)
	r.deleted = RangeTombstones{tombstone}
	out, _, _ := reduceAll(t, &r, all[:inJob])
	newer := func(versions []entry) (left []entry) {
		for _, e := range versions {
			if e.key.Seq() > tombstone.Seq {
				left = append(left, e)
			}
		}
		return left
	}
	after := append(out[:len(out):len(out)], all[inJob:]...)
	for _, at := range append(live, sstable.SeqMax) {
		if was, is := readVersions(newer(all), at), readVersions(newer(after), at); was != is {
			t.Fatalf("%v under %v, %d in job, snapshots %v: %v: at %d a reader saw %q and now sees %q",
				all, tombstone, inJob, live, out, at, was, is)
		}
	}
	if len(newer(out)) < len(out) {
		t.Fatalf("%v under %v, %d in job: %v has something deleted", all, tombstone, inJob, out)
	}
}

// TestRangeDeletionPrecedesRemoteFetch checks that a level that exceeds its target because of
// range-deleted data reclaims that data rather than downloading the remote tables below it.
func TestRangeDeletionPrecedesRemoteFetch(t *testing.T) {
	l := Levels{5: {gapTable(2, "a", "m", 5, 0, 1_500_000)}, 6: {gapTable(1, "a", "m", 1, 0, 9_000_000)}}
	o := &Limits{Deleted: RangeTombstoneStack{{{Lower: []byte("c"), Upper: []byte("f"), Seq: 9}}},
		Between: func(level, _ int, _, _ []byte) uint64 { return uint64(6-level) * 300_000 }}
	for _, want := range []string{"size", "deleted"} {
		j, ok := NewPicker(Config{BaseBytes: 600_000}).Pick(&l, o)
		if !ok || j.Level != 5 || j.Reason != want {
			t.Errorf("%v, want a job for %q", j, want)
		}
		l[6][0].Object.Number = 1
	}
}
