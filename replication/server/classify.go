package server

import (
	"kvd/netquic"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// classify implements netquic.PeerOptions.Classify: it tells the transport whether a peer message
// is a request or a response, and returns the ID that pairs the two. The transport uses that to
// send messages in batches. classify reads only the header of an env.Message. Only the kinds that
// serve client requests are frequent enough to gain from batching. A wrong result for a malformed
// message can only change when a batch is sent.
func classify(msg []byte) (netquic.MessageType, uint64) {
	d := wire.Decode(msg)
	kind := env.Kind(d.Byte())
	d.Fixed64() // cluster
	d.Uvarint() // epoch

	id := d.Uvarint()
	switch kind {
	case env.MsgWrite, env.MsgRead, env.MsgForward:
		return netquic.RequestMessage, id
	case env.MsgWriteAck, env.MsgReadAck, env.MsgForwarded:
		return netquic.ResponseMessage, id
	case env.MsgConfirm:
		if d.Byte()&env.FlagReply != 0 {
			return netquic.ResponseMessage, id
		}
		return netquic.RequestMessage, id
	case env.MsgPaxos:
		d.Byte() // flags
		part := d.Partition()
		t, id := classifyPaxos(d.Field())
		return t, id<<16 | uint64(part) // each partition's leader numbers its own requests
	}

	return netquic.OneWayMessage, 0
}

// classifyPaxos reads the header of a cas.Message.
func classifyPaxos(body []byte) (netquic.MessageType, uint64) {
	d := wire.Decode(body)
	kind := cas.Kind(d.Byte())
	d.Byte()    // verdict
	d.Byte()    // vote
	d.Uvarint() // round
	if kind.IsResponse() {
		return netquic.ResponseMessage, d.Uvarint()
	}
	return netquic.RequestMessage, d.Uvarint()
}
