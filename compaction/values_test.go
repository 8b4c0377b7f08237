package compaction

import (
	"cmp"
	"slices"
	"testing"

	"kvd/sstable"
)

// Each file has 100 bytes, and its index is its number.
func TestPickValueFiles(t *testing.T) {
	type list = []uint64
	first := func(num uint64) bool { return num == 0 }
	for name, c := range map[string]struct {
		garbage, want      list
		spare, fileBytes   uint64
		limits             Limits
		unreferenced, drop bool
	}{
		"no files":             {},
		"a fifth is tolerated": {garbage: list{0, 40}},
		"more than a fifth":    {garbage: list{0, 41}, want: list{1}},
		"within spare space":   {garbage: list{0, 60}, spare: 60},
		"beyond spare space":   {garbage: list{0, 61}, spare: 60, want: list{1}},
		"more than half":       {garbage: list{21, 80}, spare: 1000, want: list{1}},
		"cheap file":           {garbage: list{0, 90, 0}, spare: 1000, want: list{1}},
		"similar neighbors":    {garbage: list{70, 80, 70, 10, 75}, want: list{0, 1, 2}},
		"output size":          {garbage: list{50, 55, 50}, want: list{1, 2}},
		"number of inputs":     {garbage: slices.Repeat(list{99}, 10), want: list{0, 1, 2, 3, 4, 5, 6, 7}},
		"room for one":         {garbage: list{80, 70}, limits: Limits{FreeSpace: 150}, want: list{0}},
		"no room":              {garbage: list{50}, limits: Limits{FreeSpace: 10}},
		"busy":                 {garbage: list{80, 70}, limits: Limits{Busy: first}, want: list{1}},
		"corrupt":              {garbage: list{80, 70}, limits: Limits{Corrupt: first}, want: list{1}},
		"only an estimate":     {garbage: list{100, 0}, want: list{0}},
		"unreferenced":         {garbage: list{100, 0, 100}, unreferenced: true, want: list{0, 2}, drop: true},
		"unreferenced, busy":   {garbage: list{100}, unreferenced: true, limits: Limits{Busy: first}},
		"unreferenced, corrupt": {garbage: list{100}, unreferenced: true, limits: Limits{Corrupt: first},
			want: list{0}, drop: true},
		"few small files":  {garbage: make(list, 12), fileBytes: 1 << 20},
		"many small files": {garbage: make(list, 13), fileBytes: 1 << 20, want: list{0, 1, 2, 3, 4, 5, 6, 7}},
	} {
		key := sstable.MakeKey([]byte("k"), 1, sstable.KindPut)
		v := ValueFiles{Garbage: c.garbage, GarbageBudget: c.spare, FileBytes: cmp.Or(c.fileBytes, 100)}
		for i := range c.garbage {
			v.Files = append(v.Files, &sstable.Meta{Num: uint64(i), Bytes: 100, RawBytes: 100, Entries: 1,
				Smallest: key, Largest: key, MinSeq: sstable.Seq(i), MaxSeq: sstable.Seq(i), IsValueFile: true})
			if c.unreferenced && c.garbage[i] == 100 {
				v.Obsolete = append(v.Obsolete, v.Files[i])
			}
		}
		var got list
		job, ok := v.Pick(&c.limits)
		if ok {
			for _, m := range job.Inputs[0] {
				got = append(got, m.Num)
			}
		}
		if ok != (c.want != nil) || !slices.Equal(got, c.want) || job.Drop != c.drop {
			t.Errorf("%s: files %v, drop %t; want %v, %t", name, got, job.Drop, c.want, c.drop)
		}
	}
}

func TestJoinsOfSmallValueFilesAreNotQuadratic(t *testing.T) {
	const flushes, size = 3000, 8 << 10
	v := ValueFiles{FileBytes: 64 << 20, Garbage: make([]uint64, flushes)}
	rewritten := uint64(0)
	for range flushes {
		v.Files = append(v.Files, &sstable.Meta{Bytes: size})
		for job, ok := v.Pick(new(Limits)); ok; job, ok = v.Pick(new(Limits)) {
			rewritten += job.InputBytes()
			at := slices.Index(v.Files, job.Inputs[0][0])
			v.Files = slices.Replace(v.Files, at, at+len(job.Inputs[0]), &sstable.Meta{Bytes: job.InputBytes()})
		}
	}
	if times := rewritten / (flushes * size); times > 12 || len(v.Files) > 20 {
		t.Errorf("each byte was rewritten %d times, and %d files remain", times, len(v.Files))
	}
}
