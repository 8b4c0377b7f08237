package settled

import (
	"bytes"
	"slices"
	"testing"

	"kvd/replication/fields"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// While the peer takes the stamp of the second leaf, the first has changed already.
func TestPeerReportsOnlyStampsThatItHadAtOnce(t *testing.T) {
	stamps := []uint64{1, 1, 1}
	take := func(l replica.Leaf) replica.Report {
		if l.Index == 1 {
			stamps[0], stamps[1] = 2, 2
		}
		return replica.Report{Stamp: stamps[l.Index]}
	}
	queries := []query{{Leaf: replica.Leaf{Index: 0}}, {Leaf: replica.Leaf{Index: 1}}, {Leaf: replica.Leaf{Index: 2}}}
	takeStamps(queries, true, take)
	if queries[0].Stamp != 0 || queries[1].Stamp != 2 || queries[2].Stamp != 1 {
		t.Errorf("%+v", queries)
	}
}

func FuzzDecodeRequest(f *testing.F) {
	key := []byte("atomic/k")
	withObject := appendEntry(appendRequestHead(nil, 3), replica.LeafOf(key, true), key)
	f.Add(appendEntry(withObject, replica.Leaf{Part: 7}, nil))
	f.Fuzz(func(t *testing.T, body []byte) {
		number, queries, ok := decodeRequest(nil, body)
		again := appendRequestHead(nil, number)
		for _, q := range queries {
			again = appendEntry(again, q.Leaf, q.key)
		}
		if ok && !bytes.Equal(again, body) {
			t.Errorf("%x is encoded as %x", body, again)
		}
	})
}

func FuzzDecodeReport(f *testing.F) {
	sample := report{entry: 1, Report: replica.Report{Stamp: 2, Copied: 3}, hasObject: true, object: []byte("o")}
	f.Add(sample.appendTo(nil))
	f.Fuzz(func(t *testing.T, body []byte) {
		d := fields.Decoder{Rest: body}
		r := decodeReport(&d)
		again := decodeReport(&fields.Decoder{Rest: r.appendTo(nil)})
		isSame := again.Report == r.Report && again.entry == r.entry && bytes.Equal(again.object, r.object)
		if d.Reason == "" && !isSame {
			t.Errorf("%+v becomes %+v", r, again)
		}
	})
}

func FuzzDecodeHold(f *testing.F) {
	f.Add(appendHold(nil, &env.ReadHold{Leaves: []uint32{0, 7, 300}, Length: minHoldTime}))
	f.Fuzz(func(t *testing.T, body []byte) {
		h, ok := decodeHold(body)
		again, _ := decodeHold(appendHold(nil, &h))
		isSame := again.Length == h.Length && slices.Equal(again.Leaves, h.Leaves)
		if ok && (!isSame || !slices.IsSorted(h.Leaves) || h.Length > maxHoldTime) {
			t.Errorf("%+v becomes %+v", h, again)
		}
	})
}
