package server

import (
	"testing"

	"kvd/netquic"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

func encodedMessage(kind env.Kind, id uint64) []byte {
	return (&env.Message{Kind: kind, Cluster: 1 << 60, Epoch: 300, ID: id, Key: []byte("k")}).AppendTo(nil)
}

func encodedPaxos(kind cas.Kind, part ring.Partition, id uint64) []byte {
	body := (&cas.Message{Kind: kind, Round: 1 << 40, ID: id, IsVote: kind.IsResponse()}).AppendTo(nil)
	return (&env.Message{Kind: env.MsgPaxos, Epoch: 300, Part: part, Body: body}).AppendTo(nil)
}

func TestResponsesMatchTheirRequests(t *testing.T) {
	ids := map[uint64]bool{}
	for i, pair := range [][2][]byte{
		{encodedMessage(env.MsgWrite, 1), encodedMessage(env.MsgWriteAck, 1)},
		{encodedMessage(env.MsgRead, 1<<50), encodedMessage(env.MsgReadAck, 1<<50)},
		{encodedMessage(env.MsgForward, 200), encodedMessage(env.MsgForwarded, 200)},
		{encodedPaxos(cas.Accept, 7, 500), encodedPaxos(cas.Accepted, 7, 500)},
		{encodedPaxos(cas.Accept, 8, 500), encodedPaxos(cas.Accepted, 8, 500)},
		{encodedPaxos(cas.Confirm, 8, 501), encodedPaxos(cas.Confirmed, 8, 501)},
	} {
		request, id := classify(pair[0])
		response, repeated := classify(pair[1])
		if request != netquic.RequestMessage || response != netquic.ResponseMessage || id != repeated || ids[id] {
			t.Errorf("pair %d: types %d and %d, IDs %d and %d", i, request, response, id, repeated)
		}
		ids[id] = true
	}
	for _, kind := range []env.Kind{env.MsgGossip, env.MsgTopology, env.MsgClock, env.MsgPull} {
		if got, _ := classify(encodedMessage(kind, 1)); got != netquic.OneWayMessage {
			t.Errorf("%v has type %d", kind, got)
		}
	}
}

// FuzzClassify checks that classify accepts any bytes, and agrees with the decoder on the ID.
func FuzzClassify(f *testing.F) {
	for _, msg := range [][]byte{encodedMessage(env.MsgRead, 300), encodedPaxos(cas.Accept, 7, 500)} {
		for n := range len(msg) + 1 {
			f.Add(msg[:n])
		}
	}
	f.Fuzz(func(t *testing.T, msg []byte) {
		typ, id := classify(msg)
		m, err := env.DecodeMessage(msg)
		if err == nil && typ != netquic.OneWayMessage && m.Kind != env.MsgPaxos && id != m.ID {
			t.Errorf("ID %d, want %d", id, m.ID)
		}
	})
}
