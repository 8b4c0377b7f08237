package netquic

import (
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// BenchmarkPeerSend sends messages of 150 bytes to another node in this process. "paced" senders
// wait for each message to arrive, as a coordinator waits for a replica. The others send as fast as
// the queue allows, and pause when it is full.
func BenchmarkPeerSend(b *testing.B) {
	for _, paced := range []bool{false, true} {
		for _, senders := range []int{1, 16, 64} {
			b.Run(fmt.Sprintf("paced=%v/senders=%d", paced, senders), func(b *testing.B) {
				benchPeerSend(b, senders, paced)
			})
		}
	}
}

func benchPeerSend(b *testing.B, senders int, paced bool) {
	nodes := cluster(b, 2, Options{}, PeerOptions{})
	arrived := make([]chan struct{}, senders)
	for i := range arrived {
		arrived[i] = make(chan struct{}, 1)
	}
	var received atomic.Int64
	all := make(chan struct{}, 1)
	goal := int64(0)
	nodes[1].in.handle(func(_ string, msg []byte) {
		if paced {
			arrived[msg[0]] <- struct{}{}
		}
		if received.Add(1) == goal {
			all <- struct{}{}
		}
	})
	run := func(n int64) {
		goal = n
		received.Store(0)
		var left atomic.Int64
		left.Store(n)
		var wg sync.WaitGroup
		for i := range senders {
			wg.Go(func() {
				msg := make([]byte, 150)
				msg[0] = byte(i)
				for left.Add(-1) >= 0 {
					for !nodes[0].peers.Send("n1", Request, msg) {
						time.Sleep(100 * time.Microsecond)
					}
					if paced {
						<-arrived[i]
					}
				}
			})
		}
		wg.Wait()
		<-all
	}
	run(int64(senders) * 20)
	b.ReportAllocs()
	b.ResetTimer()
	begun, used := time.Now(), testform.ProcessorTime()
	run(int64(b.N))
	b.ReportMetric(float64(b.N)/time.Since(begun).Seconds(), "msgs/s")
	b.ReportMetric(float64(testform.ProcessorTime()-used)/float64(b.N), "cpu-ns/msg")
}

// sendBulk sends count messages of size bytes from n0 to n1, and waits until they have arrived.
func sendBulk(n0, n1 *node, count, size int) {
	var pending sync.WaitGroup
	pending.Add(count)
	n1.in.handle(func(string, []byte) { pending.Done() })
	msg := make([]byte, size)
	for range count {
		for !n0.peers.Send("n1", Bulk, msg) {
			time.Sleep(time.Millisecond)
		}
	}
	pending.Wait()
}

// BenchmarkPeerBulk measures a transfer between two nodes, with the CPU time of both.
func BenchmarkPeerBulk(b *testing.B) {
	const size = 250_000
	nodes := cluster(b, 2, Options{}, PeerOptions{})
	sendBulk(nodes[0], nodes[1], 100, size)
	b.SetBytes(size)
	b.ResetTimer()
	used := testform.ProcessorTime()
	sendBulk(nodes[0], nodes[1], b.N, size)
	b.ReportMetric(float64(testform.ProcessorTime()-used)/float64(b.N)/size, "cpu-ms/MB")
}
