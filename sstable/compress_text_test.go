package sstable

import (
	"fmt"
	"testing"
)

func TestZstdCompressesHexadecimalText(t *testing.T) {
	r := seeded(t, 1)
	es := cachedEntries(100)
	for i := range es {
		es[i].value = nil
		for range 250 {
			es[i].value = fmt.Appendf(es[i].value, "%016x", r.Uint64())
		}
	}
	m := build(t, WriterOptions{Compress: true, Zstd: true}, es)
	if len(m.data) > 100*4000*6/10 {
		t.Errorf("400,000 digits take %d bytes", len(m.data))
	}
	checkGets(t, open(t, m, nil), es)
}
