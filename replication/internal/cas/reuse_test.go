package cas

import (
	"bytes"
	"slices"
	"testing"

	"kvd/replication/fields"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// pairOfAcceptors responds to the messages of a Leader about one key.
type pairOfAcceptors struct {
	lead      Leader
	acceptors [2]AcceptorState
	records   [2]Record
}

func newPairOfAcceptors() *pairOfAcceptors {
	p := &pairOfAcceptors{acceptors: [2]AcceptorState{{Whole: true}, {Whole: true}},
		lead: Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) > 1 }}}
	p.lead.Begin(0)
	p.settle()
	return p
}

func (p *pairOfAcceptors) respond(i int, m *Message) {
	var response Message
	response, p.records[i], _ = p.acceptors[i].Respond(m, p.records[i])
	p.lead.Receive(names[i], &response, 0)
}

func (p *pairOfAcceptors) settle() {
	for len(p.lead.Sends) > 0 {
		sends := slices.Clone(p.lead.Sends)
		p.lead.Drained()
		for _, s := range sends {
			p.respond(0, &s.Message)
			p.respond(1, &s.Message)
		}
	}
}

// A value may be a small part of a large request, which the cache must not keep alive.
func TestCacheDoesNotRetainRequests(t *testing.T) {
	p, value := newPairOfAcceptors(), []byte("value")
	p.lead.Add(keyNames[0], &Request{Write: wire.Change{Value: value}}, 0)
	p.settle()
	cached := p.lead.cache[string(keyNames[0])].rec.Value
	if !bytes.Equal(cached, value) || &cached[0] == &value[0] {
		t.Errorf("the cache has %q at %p, and the request %q at %p", cached, cached, value, value)
	}
}

// Repair may have spread a proposal that had failed, and a later leader would then choose it.
func TestFreshReadIgnoresTheCache(t *testing.T) {
	for isFresh, want := range map[bool]Kind{false: Confirm, true: Learn} {
		p := newPairOfAcceptors()
		p.lead.Add(keyNames[0], &Request{Write: wire.Change{Value: []byte("value")}}, 0)
		p.settle()
		p.lead.Add(keyNames[0], &Request{IsRead: true, IsFresh: isFresh}, 0)
		if got := p.lead.Sends[0].Kind; got != want {
			t.Errorf("fresh: %v: the leader sends kind %d, want %d", isFresh, got, want)
		}
	}
}

// A transaction takes the cached record into the lock of its key.
func TestFreshReadIgnoresTheRecordOfALock(t *testing.T) {
	p := newPairOfAcceptors()
	p.lead.Add(keyNames[0], &Request{Write: wire.Change{Value: []byte("value")}}, 0)
	p.settle()
	txn := &Txn{Txn: &wire.Txn{Reads: keyNames[:2]}}
	p.lead.Add(keyNames[0], &Request{IsRead: true, Txn: txn}, 0)
	p.lead.Add(keyNames[0], &Request{IsRead: true, IsFresh: true}, 0)
	other := p.lead.Sends[0].Message
	p.respond(0, &other)
	p.respond(1, &other)
	learns := func(s Send) bool { return s.Kind == Learn && bytes.Equal(s.Key, keyNames[0]) }
	if !slices.ContainsFunc(p.lead.Sends, learns) {
		t.Errorf("the leader sends %+v", p.lead.Sends)
	}
}

// The acceptors that a resent message skips must not change when the key's state is reused.
func TestSendOutlivesTheStateOfItsKey(t *testing.T) {
	p := newPairOfAcceptors()
	p.lead.Add(keyNames[0], &Request{IsRead: true}, 0)
	learn := p.lead.Sends[0].Message
	p.respond(0, &learn)
	p.lead.Resend()
	p.lead.Resend()
	resent := p.lead.Sends[1]
	p.respond(1, &learn)
	p.lead.Add(keyNames[1], &Request{IsRead: true}, 0)
	p.respond(1, &p.lead.Sends[2].Message)
	if !slices.Equal(resent.Except, []ring.NodeID{names[0]}) || !bytes.Equal(resent.Key, keyNames[0]) {
		t.Errorf("the message for key %q skips %v", resent.Key, resent.Except)
	}
}

// The object is an ordinary field, whatever the size of its length and of the buffer.
func TestObjectIsEncodedAsField(t *testing.T) {
	for _, size := range []int{0, 90, 110, 128, 16300, 16400} {
		m := Message{Kind: Accept, Round: 1, Key: []byte("k")}
		want := m.AppendTo([]byte("head"))
		m.Record = Record{At: makeAt(1, 1), Version: makeAt(1, 1), Value: bytes.Repeat([]byte("v"), size)}
		want = fields.AppendField(want[:len(want)-1], m.Record.Object().AppendTo(nil))
		for _, capacity := range []int{0, len(want) - 1, len(want)} {
			if got := m.AppendTo(append(make([]byte, 0, capacity), "head"...)); !bytes.Equal(got, want) {
				t.Errorf("value of %d bytes, buffer of %d: the encodings differ", size, capacity)
			}
		}
	}
}
