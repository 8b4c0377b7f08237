package sstable

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
)

func entriesWithValues(n, valueBytes int) []entry {
	es := entriesOf(n, func(i int) string { return fmt.Sprintf("%016d", i) })
	for i := range es {
		es[i].value = bytes.Repeat(es[i].key.User, valueBytes/16+1)[:valueBytes]
	}
	return es
}

// records returns values that have the same names of fields, with random numbers.
func records(r *rand.Rand, n, valueBytes int) []entry {
	es := entriesWithValues(n, 0)
	for i := range es {
		names := rand.New(rand.NewPCG(1, 1))
		for len(es[i].value) < valueBytes {
			es[i].value = fmt.Appendf(es[i].value, `"%x":%d,`, names.Uint64(), r.IntN(1e6))
		}
		es[i].value = es[i].value[:valueBytes]
	}
	return es
}

func TestSmallBlocksCostAtMostATenthMoreSpace(t *testing.T) {
	r := seeded(t, 1)
	random := entriesWithValues(5000, 100)
	for _, e := range random {
		for i := range e.value {
			e.value[i] = byte(r.Uint32())
		}
	}
	halfRandom := func(n, valueBytes int) []entry {
		es := entriesWithValues(n, valueBytes)
		for _, e := range es {
			for i := range valueBytes / 2 {
				e.value[i] = byte(r.Uint32())
			}
		}
		return es
	}
	longKeys := halfRandom(10_000, 40)
	for i := range longKeys {
		longKeys[i].key.User = fmt.Appendf(nil, "%0230d", i)
	}

	const few, many, either = "as few", "twice as many", "any number of"
	for _, c := range []struct {
		name    string
		entries []entry
		zstd    bool
		blocks  string
	}{
		{"100 bytes", halfRandom(8000, 100), false, many},
		{"1 KB", halfRandom(800, 1000), false, many},
		{"2 KB still share a block", halfRandom(400, 2000), false, few},
		{"zstd", halfRandom(2000, 100), true, few},
		{"incompressible", random, false, few},
		{"long keys", longKeys, false, either},
		{"records of 100 bytes", records(r, 8000, 100), false, either},
		{"records of 300 bytes", records(r, 3000, 300), false, either},
		{"records of 500 bytes", records(r, 2000, 500), false, either},
		{"records of 1 KB", records(r, 800, 1000), false, few},
	} {
		t.Run(c.name, func(t *testing.T) {
			o := WriterOptions{Compress: true, Zstd: c.zstd}
			large := open(t, build(t, o, c.entries), nil).Properties()
			o.SmallBlocks = true
			rd := open(t, build(t, o, c.entries), NewCache(20_000))
			small := rd.Properties()

			space := float64(small.Bytes) / float64(large.Bytes)
			blocks := float64(small.Blocks) / float64(large.Blocks)
			t.Logf("%.3f times the space, %.2f times the blocks", space, blocks)
			if space > 1.1 || blocks > 2 || (c.blocks == few && blocks > 1.05) || (c.blocks == many && blocks < 1.8) {
				t.Errorf("want at most 1.1 times the space, and %s blocks", c.blocks)
			}
			checkGets(t, rd, c.entries[:200])
		})
	}
}

// Equal heads may span several groups, and the last group may be incomplete or absent.
func TestGroupsFindTheSameBlockAsAllHeads(t *testing.T) {
	r := seeded(t, 1)
	for blocks := 1; blocks <= 4*groupBlocks+1; blocks++ {
		head := 0
		es := entriesOf(blocks, func(i int) string {
			if r.IntN(1+blocks%5*10) == 0 {
				head += 2
			}
			return fmt.Sprintf("%c%04d-----------%03d", 'a'+min(i, 1), head, i)
		})
		rd := open(t, build(t, WriterOptions{BlockBytes: 1}, es), nil)
		for _, h := range rd.index.heads {
			for _, target := range []uint64{0, h - 1, h, h + 1} {
				if got, want := rd.index.findHead(target), lowerBound(rd.index.heads, target); got != want {
					t.Fatalf("%d blocks: head %x is in block %d, want %d", blocks, target, got, want)
				}
			}
		}
		checkGets(t, rd, es)
	}
}

func TestLookupsSearchTheIndexFirstOnlyWhileTheFilterMatches(t *testing.T) {
	es := entriesWithValues(2000, 20)
	rd := open(t, build(t, WriterOptions{Compress: true}, es), NewCache(20_000))
	getAll := func(suffix string) {
		for _, e := range es {
			user := append(bytes.Clone(e.key.User), suffix...)
			value, _, _, ok, err := rd.Get(nil, user, Hash(user), SeqMax)
			if err != nil || ok != (suffix == "") || (ok && !bytes.Equal(value, e.value)) {
				t.Fatalf("Get(%q) = %q, %v, %v", user, value, ok, err)
			}
		}
	}
	for range 2 {
		if getAll(""); !rd.matches.isLong.Load() {
			t.Error("2,000 matches are not a streak")
		}
		if getAll("-absent"); rd.matches.isLong.Load() {
			t.Error("2,000 absent keys have not ended the streak")
		}
	}
}

// The head of "a" is also that of "a\x00", which may be in a later block.
func TestKeysThatDifferInFinalZerosAreFound(t *testing.T) {
	es := entriesOf(40, func(i int) string { return string(rune('a'+i/10)) + strings.Repeat("\x00", i%10) })
	checkGets(t, open(t, build(t, WriterOptions{BlockBytes: 1}, es), nil), es)
}
