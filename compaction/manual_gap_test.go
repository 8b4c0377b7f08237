package compaction

import (
	"fmt"
	"testing"

	"kvd/sstable"
)

func gapTable(num uint64, lo, hi string, seq sstable.Seq, tombstones, bytes uint64) *sstable.Meta {
	return &sstable.Meta{
		Num: num, Bytes: bytes, Entries: 10, Tombstones: tombstones, MinSeq: seq, MaxSeq: seq,
		Smallest: sstable.MakeKey([]byte(lo), seq, sstable.KindPut),
		Largest:  sstable.MakeKey([]byte(hi), seq, sstable.KindPut),
	}
}

// TestJobsDoNotShareOutputRange checks that no job writes into a gap between the inputs of a
// running job. The outputs could overlap even though the jobs share no table.
func TestJobsDoNotShareOutputRange(t *testing.T) {
	c := Config{BaseBytes: 1000, TableBytes: 1000, LevelZeroTrigger: 1}
	l := Levels{6: {gapTable(1, "a", "b", 1, 5, 100), gapTable(2, "m", "n", 2, 5, 100)}}
	across, step := NewManual(&l, nil, nil).Next(&l, c, nil)
	if step != Ready || len(across.Inputs[0]) != 2 {
		t.Fatalf("%v, %v: want both tables", step, across)
	}
	limits := &Limits{Running: []*Job{&across}}
	for name, into := range map[string]Levels{
		"level 0": {0: {gapTable(3, "e", "f", 3, 0, 100)}, 6: l[6]},
		"level 5": {5: {gapTable(3, "e", "f", 3, 0, 5000)}, 6: l[6]},
	} {
		if j, ok := NewPicker(c).Pick(&into, limits); ok {
			t.Errorf("%s: %v goes where another job writes", name, j)
		}
		if j, step := NewManual(&into, nil, nil).Next(&into, c, limits); step != Blocked {
			t.Errorf("%s: %v, %v: want the plan to wait", name, step, j)
		}
		if _, ok := NewPicker(c).Pick(&into, nil); !ok {
			t.Errorf("%s: nothing to do without the other job", name)
		}
	}
}

// TestManualEndsDespiteNewTables checks that a manual compaction terminates while new tables keep
// arriving after its cursor.
func TestManualEndsDespiteNewTables(t *testing.T) {
	c := Config{BaseBytes: 1000, TableBytes: 1000}
	var l Levels
	l[6] = []*sstable.Meta{gapTable(1, "a", "b", 1, 0, 9000)}
	l[5] = []*sstable.Meta{gapTable(2, "k000000", "k000001", 2, 1, 500)}
	m := NewManual(&l, nil, nil)
	num := uint64(100)
	for i := 1; ; i++ {
		j, step := m.Next(&l, c, nil)
		if step == Done {
			return
		}
		if i == 100 {
			t.Fatalf("after %d jobs still going: %v", i, j)
		}
		lo, hi := j.Range()
		num += 2
		change := j.Change([]sstable.Meta{
			*gapTable(num, string(lo), string(hi), sstable.Seq(num), 0, 500),
		})
		var add Change
		add.Added[5] = []*sstable.Meta{gapTable(num+1, fmt.Sprintf("k%06d", 2*i),
			fmt.Sprintf("k%06d", 2*i+1), sstable.Seq(num+1), 1, 500)}
		for _, c := range []*Change{&change, &add} {
			var err error
			if l, err = l.Apply(c); err != nil {
				t.Fatal(err)
			}
		}
	}
}

// TestManualFollowsNewBottomLevel checks that a full manual compaction leaves a single level, even
// if an automatic job moves a table below the level that it is rewriting.
func TestManualFollowsNewBottomLevel(t *testing.T) {
	c := Config{BaseBytes: 1000, TableBytes: 1000}
	var l Levels
	l[5] = []*sstable.Meta{gapTable(1, "a", "b", 1, 1, 500), gapTable(2, "m", "n", 2, 0, 9000)}
	m := NewManual(&l, nil, nil)
	j, step := m.Next(&l, c, nil)
	if step != Ready || j.Level != 5 || j.Target != 5 {
		t.Fatalf("first %v, %v: want the rewrite of the table with tombstones", step, j)
	}
	rewritten := j.Change([]sstable.Meta{*gapTable(3, "a", "b", 1, 0, 400)})
	var down Change
	down.Removed[5] = l[5][1:]
	down.Added[6] = []*sstable.Meta{gapTable(2, "m", "n", 2, 0, 9000)}
	for _, c := range []*Change{&rewritten, &down} {
		var err error
		if l, err = l.Apply(c); err != nil {
			t.Fatal(err)
		}
	}
	if j, step = m.Next(&l, c, nil); step != Ready || j.Level != 5 || j.Target != 6 {
		t.Errorf("then %v, %v: want what is left of level 5 to follow", step, j)
	}
}

// TestManualBeforeExcludesUpperBound checks that a table that starts at the upper bound is not
// compacted, which could download the remote tables below it.
func TestManualBeforeExcludesUpperBound(t *testing.T) {
	l := Levels{5: {gapTable(2, "a", "b", 5, 0, 100), gapTable(3, "c", "d", 5, 0, 100)},
		6: {gapTable(1, "x", "y", 1, 0, 100)}}
	j, step := NewManualBefore(&l, []byte("a"), []byte("c")).Next(&l, Config{}, nil)
	if step != Ready || len(j.Inputs[0]) != 1 {
		t.Errorf("%v, step %d", j, step)
	}
}
