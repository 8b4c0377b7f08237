package replica

import (
	"bytes"
	"math/bits"
	"sync"
)

// pageBuffer is the reusable memory of one page of a stream. Without it, every streamed byte would
// be allocated on both nodes, and the garbage collector would run throughout a move.
type pageBuffer struct {
	data    []byte
	entries []Entry // only on the sender
}

// Buffers have a size of minPageBuffer << i bytes, and are pooled by i. The largest holds
// PageBytes.
const minPageBuffer = 4 << 10

var pageBuffers [7]sync.Pool

// pageClass returns the index in pageBuffers of the smallest buffer that holds size bytes, or of
// the largest buffer if none does.
func pageClass(size int) int {
	return min(bits.Len(uint(max(size, 1)-1)/minPageBuffer), len(pageBuffers)-1)
}

// newPageBuffer returns an empty buffer for size bytes.
func newPageBuffer(size int) *pageBuffer {
	class := pageClass(size)
	if p, ok := pageBuffers[class].Get().(*pageBuffer); ok {
		return p
	}
	return &pageBuffer{data: make([]byte, 0, minPageBuffer<<class)}
}

// keep returns a copy of b whose capacity equals its length.
func (p *pageBuffer) keep(b []byte) []byte {
	at := len(p.data)
	if len(b) > cap(p.data)-at { // an object that is larger than a page
		return bytes.Clone(b)
	}
	p.data = append(p.data, b...)
	return p.data[at:len(p.data):len(p.data)]
}

// KeepPage sets w.Entries to entries, and replaces their keys and objects, which have size bytes in
// all, with copies. The copies are valid until ReleasePage.
func (w *Work) KeepPage(entries []Entry, size int) {
	w.Entries = entries
	if len(entries) == 0 {
		return
	}
	w.page = newPageBuffer(size)
	for i := range entries {
		e := &entries[i]
		e.Key = w.page.keep(e.Key)
		e.Object = w.page.keep(e.Object)
	}
}

// ReleasePage recycles the memory of the entries of a finished ReadMissing or MergePage.
func (w *Work) ReleasePage() {
	if p := w.page; p != nil {
		clear(p.entries)
		p.data = p.data[:0]
		p.entries = p.entries[:0]
		w.page = nil
		w.Entries = nil
		w.Result.Entries = nil
		pageBuffers[pageClass(cap(p.data))].Put(p)
	}
}
