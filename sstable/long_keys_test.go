package sstable

import (
	"bytes"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
)

// entriesOf returns one entry for each of n keys, which must ascend.
func entriesOf(n int, key func(i int) string) (es []entry) {
	for i := range n {
		es = append(es, entry{MakeKey([]byte(key(i)), Seq(i+1), KindPut), []byte("value")})
	}
	return es
}

func TestLongKeysDoNotInflateIndexOrFile(t *testing.T) {
	pad := func(n int) string { return strings.Repeat("p", n) }
	var versions []entry
	for i := range 60 {
		key := fmt.Appendf(nil, "%d%s", i/30, pad(5000))
		versions = append(versions, entry{MakeKey(key, Seq(1000-i), KindPut), nil})
	}
	for _, c := range []struct {
		name      string
		entries   []entry
		fileShare uint64 // the uncompressed blocks are at most 1/fileShare of the keys and values; 0 for no limit
	}{
		{"groups", entriesOf(60, func(i int) string {
			return fmt.Sprintf("%d/%s%03d", i/30, pad(5000), i%30)
		}), 20},
		{"large groups", entriesOf(800, func(i int) string {
			return fmt.Sprintf("%d/%s%04d", i/700, pad(300), i%700)
		}), 10},
		{"longest keys", entriesOf(6, func(i int) string {
			return fmt.Sprintf("%d%s%02d", i/3, pad(MaxKeyBytes-3), i%3)
		}), 0},
		{"short key before each group", entriesOf(64, func(i int) string {
			if i%16 == 0 {
				return fmt.Sprintf("%02d", i/16)
			}
			return fmt.Sprintf("%02d/%s%02d", i/16, pad(2000), i%16)
		}), 10},
		{"pairs", entriesOf(36, func(i int) string { return fmt.Sprintf("%03d%s%d", i/2, pad(5000), i%2) }), 0},
		{"nothing shared", entriesOf(36, func(i int) string { return fmt.Sprintf("%03d%s", i, pad(5000)) }), 0},
		{"no short separator", entriesOf(36, func(i int) string {
			return string([]byte{byte(i)}) + strings.Repeat("\xff", 5000*(i%2))
		}), 0},
		{"versions", versions, 20},
	} {
		t.Run(c.name, func(t *testing.T) {
			rd := open(t, build(t, WriterOptions{}, c.entries), nil)
			if err := rd.Verify(); err != nil {
				t.Fatal(err)
			}
			checkGets(t, rd, c.entries)
			p := rd.Properties()
			// The last separator is a whole key.
			if got := uint64(rd.index.memoryBytes()); got > p.BlockBytes/12+uint64(len(p.Largest.User)) {
				t.Errorf("the index has %d bytes for %d bytes of blocks", got, p.BlockBytes)
			}
			if p.BlockBytes*c.fileShare > p.RawBytes {
				t.Errorf("%d bytes of blocks for %d bytes of keys and values", p.BlockBytes, p.RawBytes)
			}
		})
	}
}

// Keys are paths in a random tree, so common prefixes of all lengths grow and shrink within blocks.
func TestNestedLongPrefixes(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	for range 4 {
		lengths := []int{0, 1, 100, 254, 255, 256, 700, 3000}
		r.Shuffle(len(lengths), func(i, j int) { lengths[i], lengths[j] = lengths[j], lengths[i] })
		keys := make([]string, 150)
		for i := range keys {
			for depth := range 1 + r.IntN(5) {
				part := r.IntN(3)
				keys[i] += fmt.Sprint(part) + strings.Repeat("\xff", lengths[depth+part])
			}
		}
		slices.Sort(keys)
		es := entriesOf(len(keys), func(i int) string { return keys[i] })
		for i := range es {
			es[i] = entry{MakeKey([]byte(keys[i]), Seq(1000-i), KindPut), bytes.Repeat([]byte{byte(i)}, r.IntN(200))}
		}
		rd := open(t, build(t, WriterOptions{Compress: r.IntN(2) == 0}, es), nil)
		if err := rd.Verify(); err != nil {
			t.Fatal(err)
		}
		checkGets(t, rd, es)
		it := rd.NewIter(IterOptions{NoFill: true})
		compareMoves(t, r, it, es, 200)
		it.Close()
		p := rd.Properties()
		if got := uint64(rd.index.memoryBytes()); got > p.RawBytes/8 {
			t.Errorf("the index has %d bytes for %d bytes of keys and values", got, p.RawBytes)
		}
	}
}

func TestWriterStagesLongPrefixOnce(t *testing.T) {
	w := NewWriter(io.Discard, WriterOptions{Num: 1, UID: 1})
	key := make([]byte, 60000)
	for i := range 12 {
		key[len(key)-2], key[len(key)-1] = byte(i>>8), byte(i)
		if err := w.Add(MakeKey(key, 1, KindPut), nil); err != nil {
			t.Fatal(err)
		}
	}
	if w.props.Blocks != 0 || cap(w.block.staged) > 4*len(key) {
		t.Errorf("%d finished blocks and %d staged bytes", w.props.Blocks, cap(w.block.staged))
	}
}
