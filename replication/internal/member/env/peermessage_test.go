package env_test

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"reflect"
	"runtime"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A message with huge element counts and almost no data is rejected before memory is allocated for
// the elements. Otherwise 1 MiB of empty values would allocate 128 MiB.
func TestHugeElementCountsAreRejectedBeforeAllocation(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	const n = 1 << 18
	count := binary.AppendUvarint(nil, n)
	many := version.Object{Clock: version.Clock{{Actor: 1, Seq: n}}}
	for i := range uint64(n) {
		many.Siblings = append(many.Siblings, version.Sibling{Dot: version.Dot{Actor: 1, Seq: i + 1}})
	}
	object := many.AppendTo(nil)
	page := env.Message{Kind: env.MsgPage}
	for i := range n {
		page.Entries = append(page.Entries, replica.Entry{Key: []byte{byte(i)}})
	}
	entries := page.AppendTo(nil)
	values := append(count, make([]byte, n+2)...)
	pair := append([]byte{1, 'k'}, values...)
	for name, decode := range map[string]func() bool{
		"siblings": func() bool { _, err := version.DecodeObject(object); return err == nil },
		"entries":  func() bool { _, err := env.DecodeMessage(entries); return err == nil },
		"values":   func() bool { _, err := wire.DecodeOpResponse(values, true); return err == nil },
		"pairs":    func() bool { _, _, err := wire.MeasureClusterPage(pair, nil, false); return err == nil },
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		taken := decode()
		runtime.ReadMemStats(&after)
		if got := after.TotalAlloc - before.TotalAlloc; taken || got > 8<<20 {
			t.Errorf("%d %s: accepted %v, %d bytes allocated", n, name, taken, got)
		}
	}
	many.Siblings = many.Siblings[:version.MaxMergedSiblings]
	if o, err := version.DecodeObject(many.AppendTo(nil)); err != nil || !reflect.DeepEqual(o.Clock, many.Clock) {
		t.Errorf("the maximum number of siblings: %v", err)
	}
}

func TestPeerMessagesRoundTrip(t *testing.T) {
	for _, m := range fixture.PeerMessages() {
		b := m.AppendTo(nil)
		got, err := env.DecodeMessage(b)
		if err != nil || !bytes.Equal(got.AppendTo(nil), b) || got.Kind != m.Kind || got.ID != m.ID {
			t.Errorf("%v came back as %+v, %v", m.Kind, got, err)
		}
		if n := m.MaxBytes(); n < len(b) || n > len(b)+2*env.MessageHeadBytes {
			t.Errorf("%v is expected to take %d bytes, it takes %d", m.Kind, n, len(b))
		}
		for i := range b {
			cut, err := env.DecodeMessage(b[:i])
			if err == nil && reflect.DeepEqual(cut, got) {
				t.Errorf("%v: the first %d of %d bytes pass for the whole", m.Kind, i, len(b))
			}
		}
	}
	m := env.Message{Kind: env.MsgRead, Cluster: 0x0807060504030201, Epoch: 1, ID: 2, Key: []byte("k")}
	if got, want := hex.EncodeToString(m.AppendTo(nil)), "03010203040506070801020001"+"6b"; got != want {
		t.Errorf("a read is %s, not %s", got, want)
	}
}

func FuzzDecodePeerMessage(f *testing.F) {
	for _, m := range fixture.PeerMessages() {
		f.Add(m.AppendTo(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := env.DecodeMessage(b)
		if err == nil && !bytes.Equal(m.AppendTo(nil), b) {
			t.Errorf("%x is accepted, and encoded as %x", b, m.AppendTo(nil))
		}
	})
}
