package bench

import (
	"encoding/json"
	"math/rand/v2"
	"testing"

	"github.com/golang/snappy"
)

func TestJSONDocumentsAreValidAtEverySize(t *testing.T) {
	g := jsonGenerator{rand.New(rand.NewPCG(1, 1)), [][]byte{[]byte("one"), []byte("seventeen")}}
	for size := 1; size < 1200; size++ {
		document := g.appendDocument([]byte("before"), size)[len("before"):]
		if len(document) != size || !json.Valid(document) {
			t.Fatalf("document of %d bytes has %d: %s", size, len(document), document)
		}
	}
}

func TestJSONValuesHaveTheirSize(t *testing.T) {
	for _, size := range []int{0, 5, ValueHeaderBytes, 100, 1000, 2 * jsonPoolBytes} {
		value := NewValues(JSON, size, 1).Append(nil, 16, 1)
		if len(value) != size || size > ValueHeaderBytes && !json.Valid(value[ValueHeaderBytes:]) {
			t.Errorf("value of %d bytes has %d: %.200q", size, len(value), value)
		}
	}
}

func TestJSONValuesCompressToHalf(t *testing.T) {
	for _, size := range []int{100, 1000} {
		v := NewValues(JSON, size, 1)
		plain, packed := 0, 0
		for n := Number(0); plain < 1<<18; {
			var block []byte
			for ; len(block) < 4000; n += 16 {
				block = v.Append(block, n, 1)
			}
			plain += len(block)
			packed += len(snappy.Encode(nil, block))
		}
		if ratio := float64(packed) / float64(plain); ratio < 0.44 || ratio > 0.56 {
			t.Errorf("values of %d bytes compress to %.2f", size, ratio)
		}
	}
}
