package replica

import (
	"reflect"
	"slices"
	"testing"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

func encodeItems(items []SpanItem) []byte {
	var all SpanItems
	for _, item := range items {
		all.Add(item)
	}
	return all.Encoded
}

func FuzzDecodeSpan(f *testing.F) {
	page := SpanPage{Commit: cas.Record{At: 300, Value: []byte("commit")}, More: true,
		Entries: []Entry{{Key: []byte("k"), Object: []byte("object")}}}
	f.Add(page.appendTo(nil))
	f.Add(encodeItems([]SpanItem{{0, 1, nil}, {ring.Partitions - 1, 300, page.appendTo(nil)}}))
	f.Add(encodeItems([]SpanItem{{ring.Partitions, 1, nil}}))
	f.Fuzz(func(t *testing.T, data []byte) {
		if p, ok := DecodeSpanPage(data); ok {
			if again, ok := DecodeSpanPage(p.appendTo(nil)); !ok || !reflect.DeepEqual(p, again) {
				t.Errorf("%v becomes %v", p, again)
			}
		}
		items := slices.Collect(DecodeSpanItems(data))
		for i, item := range items {
			if item.Part >= ring.Partitions || i > 0 && item.Part <= items[i-1].Part {
				t.Errorf("invalid partitions: %v", items)
			}
		}
		if again := slices.Collect(DecodeSpanItems(encodeItems(items))); !reflect.DeepEqual(items, again) {
			t.Errorf("%v become %v", items, again)
		}
	})
}
