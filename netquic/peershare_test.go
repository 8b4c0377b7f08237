package netquic

import (
	"encoding/binary"
	"errors"
	"strings"
	"testing"
	"time"
)

// linkTo returns the connection that n has dialed.
func (n *node) linkTo(name string) *peerLink { return n.peers.list.Load().byName[name].current.Load() }

func TestResponsesShareTheConnectionOfRequests(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		nodes := cluster(t, 2, Options{}, PeerOptions{})
		time.Sleep(time.Second)
		responses := make(chan struct{}, 1)
		nodes[0].in.handle(func(string, []byte) { responses <- struct{}{} })
		nodes[1].in.handle(func(from string, msg []byte) { nodes[1].peers.Send(from, Request, msg) })
		packets := func() (n uint64) {
			for _, l := range []*peerLink{nodes[0].linkTo("n1"), nodes[1].linkTo("n0")} {
				stats := l.qc.ConnectionStats()
				n += stats.PacketsSent + stats.PacketsReceived
			}
			return n
		}
		const roundTrips = 200
		before := packets()
		for range roundTrips {
			nodes[0].peers.Send("n1", Request, []byte("x"))
			<-responses
		}
		if n := packets() - before; n > roundTrips*22/10 {
			t.Errorf("%d packets for %d round trips", n, roundTrips)
		}
	})
}

// Both nodes keep sending while their connections close, reopen and are redirected.
func TestMessagesKeepTheirOrderAcrossRedirects(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		nodes, names := cluster(t, 2, Options{}, PeerOptions{}), []string{"n0", "n1"}
		const breaks, perBreak = 4, 1000
		for seq := range breaks * perBreak {
			if i := seq / perBreak % 2; seq%perBreak == 100 {
				nodes[i].linkTo(names[1-i]).close(ReasonSlowReader, "")
			}
			for i, n := range nodes {
				for _, class := range []Class{Request, Bulk} {
					n.peers.Send(names[1-i], class, typedMessage(MessageType(class), seq))
				}
			}
			time.Sleep(3 * time.Millisecond)
		}
		time.Sleep(time.Second)
		for i, n := range nodes {
			var next, gaps [peerStreams]uint64
			for _, msg := range n.in.from(names[1-i]) {
				class, seq := msg[0], binary.LittleEndian.Uint64(msg[1:])
				if seq < next[class] {
					t.Fatalf("message %d arrived after %d", seq, next[class]-1)
				}
				if seq > next[class] {
					gaps[class]++
				}
				next[class] = seq + 1
			}
			if min(next[0], next[1]) != breaks*perBreak || max(gaps[0], gaps[1]) > breaks {
				t.Errorf("%s: the streams end at %v, with %v gaps", names[i], next, gaps)
			}
			if h := n.in.history(); strings.Count(h, "down") != breaks {
				t.Errorf("%s must learn of each break once: %s", names[i], h)
			}
		}
	})
}

func TestPairedLinkReportsShutdown(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		nodes := cluster(t, 2, Options{}, PeerOptions{})
		time.Sleep(time.Second)
		nodes[1].stop()
		time.Sleep(time.Second)
		err := nodes[0].in.lastDown()
		if closed, ok := errors.AsType[*CloseError](err); !ok || closed.Reason != ReasonShutdown {
			t.Error(err)
		}
	})
}

func TestBlockedWriterReportsWhyTheSharedConnectionClosed(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		nodes := cluster(t, 2, Options{}, PeerOptions{})
		time.Sleep(time.Second)
		release := make(chan struct{})
		defer close(release)
		nodes[0].in.handle(func(string, []byte) { <-release })
		for nodes[1].peers.Send("n0", Request, make([]byte, 100000)) {
		}
		time.Sleep(time.Second)
		nodes[0].linkTo("n1").close(ReasonSlowReader, "")
		time.Sleep(10 * time.Millisecond)
		err := nodes[1].in.lastDown()
		if closed, ok := errors.AsType[*CloseError](err); !ok || closed.Reason != ReasonSlowReader {
			t.Error(err)
		}
	})
}
