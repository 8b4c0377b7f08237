package wire

import (
	"testing"

	"kvd/replication/version"
)

// The bound pointed into the page. Scans that waited for their next page thus kept 8 MB each outside
// the memory budget, and a node of 256 MiB was killed.
func TestAdvancedRequestDoesNotRetainItsPage(t *testing.T) {
	for _, isReverse := range []bool{false, true} {
		body := AppendPair(nil, []byte("k"), []version.Sibling{{Value: []byte("value")}}, false)
		body = AppendPageEnd(body, []byte("next"))
		op := Op{Kind: KindPage, Reverse: isReverse}
		if count, hasMore, err := AdvancePage(&op, body); count != 1 || !hasMore || err != nil {
			t.Fatalf("AdvancePage returns %d, %v, %v", count, hasMore, err)
		}

		clear(body)
		if bound := string(op.Lower) + string(op.Upper); bound != "next" {
			t.Errorf("reverse: %v; the bound has changed with the page, to %q", isReverse, bound)
		}
	}
}
