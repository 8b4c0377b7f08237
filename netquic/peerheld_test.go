package netquic

import "testing"

// TestMessageIsHeldUntilConnected covers two nodes that connect to each other, of which the faster
// one sends a request immediately. The response must be held until the other node's outgoing
// connection opens.
func TestMessageIsHeldUntilConnected(t *testing.T) {
	nodes := cluster(t, 2, Options{isOneWay: true}, PeerOptions{})
	p, to := nodes[0].peers, nodes[0].peers.list.Load().byName["n1"]
	l := to.current.Swap(nil)
	if !p.Send("n1", Request, []byte("answer")) || !p.Send("n1", Gossip, []byte("table")) {
		t.Error("dropped, although the peer is there")
	}
	if p.Send("n1", Bulk, []byte("repair")) {
		t.Error("repair waits for a connection")
	}
	if p.Send("n1", Request, make([]byte, p.o.RequestBytes)) {
		t.Error("more is kept than has room")
	}
	to.open(l)
	eventually(t, func() any { return nodes[1].peers.Metrics() },
		func() bool { return len(nodes[1].in.from("n0")) == 2 })
}
