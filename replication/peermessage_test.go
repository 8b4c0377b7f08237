package replication

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"reflect"
	"runtime"
	"testing"

	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A message that is all counts, with nothing or next to nothing behind each, is refused before it
// takes memory: one mebibyte of empty values took 128.
func TestCountsTakeNoMemory(t *testing.T) {
	oneGoroutine(t)
	const n = 1 << 18
	count := binary.AppendUvarint(nil, n)
	many := version.Object{Clock: version.Clock{{Actor: 1, Seq: n}}}
	for i := range uint64(n) {
		many.Siblings = append(many.Siblings, version.Sibling{Dot: version.Dot{Actor: 1, Seq: i + 1}})
	}
	object := many.AppendTo(nil)
	page := peerMessage{kind: peerPage}
	for i := range n {
		page.entries = append(page.entries, replica.Entry{Key: []byte{byte(i)}})
	}
	entries := page.appendTo(nil)
	values := append(count, make([]byte, n+2)...)
	pair := append([]byte{1, 'k'}, values...)
	for name, decode := range map[string]func() bool{
		"siblings": func() bool { _, err := version.DecodeObject(object); return err == nil },
		"entries":  func() bool { _, err := decodePeerMessage(entries); return err == nil },
		"values":   func() bool { _, err := wire.DecodeOpAnswer(values, true); return err == nil },
		"pairs":    func() bool { _, _, err := wire.MeasureClusterPage(pair, nil, false); return err == nil },
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		taken := decode()
		runtime.ReadMemStats(&after)
		if got := after.TotalAlloc - before.TotalAlloc; taken || got > 8<<20 {
			t.Errorf("%d %s: taken %v, with %d bytes", n, name, taken, got)
		}
	}
	many.Siblings = many.Siblings[:version.MaxMergedSiblings]
	if o, err := version.DecodeObject(many.AppendTo(nil)); err != nil || !reflect.DeepEqual(o.Clock, many.Clock) {
		t.Errorf("as many siblings as there may be: %v", err)
	}
}

// peerMessages is one of each kind.
func peerMessages() (all []peerMessage) {
	object := version.Object{}.Update(nil, version.Sibling{
		Dot: version.Dot{Actor: version.MakeActor(1, 1), Seq: 1}, Value: []byte("v"),
	}, version.KeepSiblings).AppendTo(nil)
	for k := peerWrite; k < peerKinds; k++ {
		if k == 21 {
			continue // not sent yet
		}
		m := peerMessage{kind: k, cluster: 5, epoch: 1, id: 300}
		switch k {
		case peerWrite:
			m.flags, m.target, m.key, m.object = flagRepair, 9, []byte("k"), object
		case peerWriteAck, peerPageDigest:
			m.ack, m.digest = ackFull, 7
		case peerRead:
			m.flags, m.key = flagDigest, []byte("k")
		case peerReadAck:
			m.flags, m.digest, m.object = flagFound, 7, object
		case peerForward:
			m.millis, m.body = 1000, []byte("op")
		case peerForwarded, peerGossip, peerStale:
			m.body = []byte("body")
		case peerRegister:
			ask := register.Message{Kind: register.Prepare, Voter: register.Voter{Node: "a", Disk: 4}}
			m.body = ask.AppendTo(nil)
		case peerLine:
			where := recoveryMessage{step: recoveryPosition, generation: 7, version: 2, epoch: 2, disk: 5}
			m.body = where.appendTo(nil)
		case peerSummary:
			m.digest = 8
		case peerRoots, peerLeaves:
			m.body = make([]byte, 16)
		case peerScan, peerScanDigest:
			m.key, m.upper, m.limit = []byte("a"), []byte("b"), 10
		case peerPull:
			m.part, m.key, m.upper, m.limit, m.digest = 17, []byte("a"), []byte("b"), 1000, 7
			m.body = make([]byte, 3*replica.HashBytes)
		case peerPulled, peerPulledCold:
			m.part, m.key, m.upper, m.millis = 17, []byte("a"), []byte("b"), 5
			m.entries = []replica.Entry{{Key: []byte("k"), Object: object}}
			if k == peerPulledCold {
				m.body = []byte{1}
			}
		case peerPage:
			m.entries = []replica.Entry{{Key: []byte("k"), Object: object}}
		default:
			m.part = 17
			m.entries = []replica.Entry{{Part: 17, Key: []byte("k"), Digest: 3, Stamp: 4}}
		}
		all = append(all, m)
		if k == peerWrite {
			m.key, m.entries = []byte("{t}a"), []replica.Entry{{Key: []byte("{t}b"), Object: object}}
			all = append(all, m)
		}
	}
	return all
}

func TestPeerMessagesRoundTrip(t *testing.T) {
	for _, m := range peerMessages() {
		b := m.appendTo(nil)
		got, err := decodePeerMessage(b)
		if err != nil || !bytes.Equal(got.appendTo(nil), b) || got.kind != m.kind || got.id != m.id {
			t.Errorf("%v came back as %+v, %v", m.kind, got, err)
		}
		if n := m.bytes(); n < len(b) || n > len(b)+2*messageHeadBytes {
			t.Errorf("%v is expected to take %d bytes, it takes %d", m.kind, n, len(b))
		}
		for i := range b {
			cut, err := decodePeerMessage(b[:i])
			if err == nil && reflect.DeepEqual(cut, got) {
				t.Errorf("%v: the first %d of %d bytes pass for the whole", m.kind, i, len(b))
			}
		}
	}
	m := peerMessage{kind: peerRead, cluster: 0x0807060504030201, epoch: 1, id: 2, key: []byte("k")}
	if got, want := hex.EncodeToString(m.appendTo(nil)), "03010203040506070801020001"+"6b"; got != want {
		t.Errorf("a read is %s, not %s", got, want)
	}
}

func FuzzDecodePeerMessage(f *testing.F) {
	for _, m := range peerMessages() {
		f.Add(m.appendTo(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		m, err := decodePeerMessage(b)
		if err == nil && !bytes.Equal(m.appendTo(nil), b) {
			t.Errorf("%x is accepted, and encoded as %x", b, m.appendTo(nil))
		}
	})
}

func TestOpGolden(t *testing.T) {
	for want, op := range map[string]wire.Op{
		"0c0000ff016b":       {Kind: wire.KindRead, Key: []byte("k"), Level: ring.All},
		"0d00000000016b0176": {Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v")},
		"0d000601000163016b": {Kind: wire.KindWrite, Key: []byte("k"), Level: ring.One, Tombstone: true,
			HasContext: true, Context: []byte("c")},
		"1200000000016b0176": {Kind: wire.KindChange, Key: []byte("k"), Make: wire.Change{Value: []byte("v")}},
		"1200100204016b0503e807": {Kind: wire.KindChange, Key: []byte("k"), TTL: 1000,
			Make: wire.Change{Do: wire.DoAdd, If: wire.IfVersion, At: 5, By: -2}},
		"110001027b7d": {Kind: wire.KindMembers, OnlyPlan: true, Change: []byte("{}")},
	} {
		if got := hex.EncodeToString(op.AppendTo(nil)); got != want {
			t.Errorf("%+v is %s, not %s", op, got, want)
		}
	}
}

func FuzzDecodeOp(f *testing.F) {
	for _, o := range []wire.Op{
		{Kind: wire.KindRead, Key: []byte("k"), Level: ring.All},
		{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), HasContext: true, Context: []byte("c")},
		{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true, Strict: true},
		{Kind: wire.KindPage, Part: 3, Lower: []byte("a"), Limit: 7},
		{Kind: wire.KindExplain, Key: []byte("k")}, {Kind: wire.KindRing, Epoch: 4},
		{Kind: wire.KindMembers, Change: []byte("{}")},
		{Kind: wire.KindChange, Key: []byte("k"), Make: wire.Change{If: wire.IfValue, Have: []byte("a")}},
		{Kind: wire.KindChange, Key: []byte("k"), Make: wire.Change{Do: wire.DoDelete}, Epoch: 3},
	} {
		f.Add(o.AppendTo(nil))
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		if o, err := wire.DecodeOp(b); err == nil && !bytes.Equal(o.AppendTo(nil), b) {
			t.Errorf("%x is accepted, and encoded as %x", b, o.AppendTo(nil))
		}
	})
}
