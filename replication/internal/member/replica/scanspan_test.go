package replica

import (
	"reflect"
	"testing"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

func FuzzDecodeSpan(f *testing.F) {
	page := SpanPage{Commit: cas.Record{At: 300, Value: []byte("commit")}, More: true,
		Entries: []Entry{{Key: []byte("k"), Object: []byte("object")}}}
	f.Add(page.encode())
	f.Add(EncodeSpanItems([]SpanItem{{0, 1, nil}, {ring.Partitions - 1, 300, page.encode()}}))
	f.Add(EncodeSpanItems([]SpanItem{{ring.Partitions, 1, nil}}))
	f.Fuzz(func(t *testing.T, data []byte) {
		if p, ok := DecodeSpanPage(data); ok {
			if again, ok := DecodeSpanPage(p.encode()); !ok || !reflect.DeepEqual(p, again) {
				t.Errorf("%v becomes %v", p, again)
			}
		}
		items := DecodeSpanItems(data)
		for i, item := range items {
			if item.Part >= ring.Partitions || i > 0 && item.Part <= items[i-1].Part {
				t.Errorf("invalid partitions: %v", items)
			}
		}
		if again := DecodeSpanItems(EncodeSpanItems(items)); !reflect.DeepEqual(items, again) {
			t.Errorf("%v become %v", items, again)
		}
	})
}
