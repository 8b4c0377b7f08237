package wire

import (
	"reflect"
	"testing"
)

func TestRevisionRequestsRoundTrip(t *testing.T) {
	for _, op := range []Op{
		{Kind: KindRead, Key: []byte("k"), TellExpiry: true, TellDetail: true},
		{Kind: KindChange, Key: []byte("k"), Make: Change{Do: DoDelete, If: IfRevision, At: 1<<63 | 5}},
		{Kind: KindChange, Key: []byte("k"), Make: Change{Do: DoAdd, By: 1, Canonical: true}},
	} {
		if got, err := DecodeOp(op.Encode()); err != nil || !reflect.DeepEqual(got, op) {
			t.Errorf("got %+v, %v, want %+v", got, err, op)
		}
	}
}

func FuzzDetail(f *testing.F) {
	f.Add(uint64(1<<63|5), int64(1_800_000_000_000), false)
	f.Add(uint64(5), int64(MaxExpires+1), true)
	f.Fuzz(func(t *testing.T, revision uint64, now int64, hasValue bool) {
		op, want := Op{TellExpiry: true, TellDetail: true}, Detail{revision, max(now, 0)}
		response := want.AppendTo(AppendReadOutcome(nil, &op, &Outcome{HasValue: hasValue}), &op)
		got, err := DecodeOpResponse(response[1:], true)
		if (err != nil) != (now > MaxExpires) || err == nil && got.Detail != want {
			t.Errorf("got %+v, %v, want %+v", got.Detail, err, want)
		}
		if _, err := DecodeOpResponse(response[1:len(response)-1], true); err == nil {
			t.Error("a truncated detail was accepted")
		}
	})
}
