package bench

import (
	"fmt"
	"math/rand/v2"
)

const (
	// jsonPoolBytes is the size of the pool of documents. The values in one SSTable block rarely
	// share a document, and the pool stays in the CPU cache.
	jsonPoolBytes = 1 << 20

	// objectBytes is the size of each object in a document that has room for several.
	objectBytes = 150

	// minObjectBytes is the size of an object without any optional member.
	minObjectBytes = len(`{"note":""}`)

	vocabularyWords = 300
)

// jsonPool returns valid JSON documents of exactly the given size, one after the other.
func jsonPool(r *rand.Rand, size int) (pool []byte, documents int) {
	g := jsonGenerator{random: r, words: make([][]byte, vocabularyWords)}
	for i := range g.words {
		for range 3 + r.IntN(7) {
			g.words[i] = append(g.words[i], byte('a'+r.IntN(26)))
		}
	}

	documents = max(jsonPoolBytes/max(size, pieceBytes/2), 2)
	pool = make([]byte, 0, documents*size)
	for range documents {
		pool = g.appendDocument(pool, size)
	}
	return pool, documents
}

// jsonGenerator makes documents like an application's records: the names of the members repeat, and
// their values are numbers, dates and words. A compressor finds many short matches in such text, so
// it takes several times as long to decompress as random bytes followed by a copy of them.
type jsonGenerator struct {
	random *rand.Rand
	words  [][]byte
}

// appendDocument appends size bytes: an array of objects, one object, or a number if none fits.
func (g *jsonGenerator) appendDocument(dst []byte, size int) []byte {
	if size < minObjectBytes {
		for range size {
			dst = append(dst, byte('1'+g.random.IntN(9)))
		}
		return dst
	}
	if size < 2*objectBytes {
		return g.appendObject(dst, size)
	}

	// Each object is followed by a comma, and the last comma becomes the closing bracket.
	end := len(dst) + size
	dst = append(dst, '[')
	for left := size / objectBytes; left > 0; left-- {
		dst = g.appendObject(dst, (end-len(dst))/left-1)
		dst = append(dst, ',')
	}
	dst[end-1] = ']'
	return dst
}

// appendObject appends an object of size bytes. It has the members that fit, and a note that fills
// the rest.
func (g *jsonGenerator) appendObject(dst []byte, size int) []byte {
	r := g.random
	members := [...]string{
		fmt.Sprintf(`"id":%d,`, r.IntN(1e6)),
		fmt.Sprintf(`"user":"%s",`, g.word()),
		fmt.Sprintf(`"date":"2026-%02d-%02d",`, 1+r.IntN(12), 1+r.IntN(28)),
		fmt.Sprintf(`"qty":%d,`, 1+r.IntN(20)),
		fmt.Sprintf(`"paid":%t,`, r.IntN(2) == 0),
		`"status":"active",`,
		fmt.Sprintf(`"total":%d.%02d,`, r.IntN(1000), r.IntN(100)),
		fmt.Sprintf(`"labels":["%s"],`, g.word()),
	}

	end := len(dst) + size
	dst = append(dst, '{')
	for _, member := range members {
		if len(dst)+len(member)+len(`"note":""}`) <= end {
			dst = append(dst, member...)
		}
	}

	dst = append(dst, `"note":"`...)
	noteEnd := end - len(`"}`)
	for len(dst) < noteEnd {
		dst = fmt.Appendf(dst, "%s ", g.word())
	}
	return append(dst[:noteEnd], `"}`...)
}

func (g *jsonGenerator) word() []byte { return g.words[g.random.IntN(len(g.words))] }
