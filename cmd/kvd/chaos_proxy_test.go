package main

import (
	"errors"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// udpProxy is the address at which other processes reach a node. It loses, repeats, delays and reorders the
// packets between nodes when it is told to. They send from the port that they listen on, by which
// it knows them; with clients it does nothing of that.
type udpProxy struct {
	socket *net.UDPConn
	to     *net.UDPAddr

	lossPercent, twicePercent atomic.Int64 // of packets in both directions
	delay                     atomic.Int64 // nanoseconds

	mu   sync.Mutex
	ways map[string]*udpWay // by the address of the sender
}

// udpWay is the way between one sender and the target.
type udpWay struct {
	isNode            bool
	cutThere, cutBack atomic.Bool  // stop packets in one direction
	up                *net.UDPConn // stands for the sender towards the target; nil before it sends
}

func newUDPProxy(to string) (*udpProxy, error) {
	addr, err := net.ResolveUDPAddr("udp", to)
	if err != nil {
		return nil, err
	}
	socket, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return nil, err
	}
	p := &udpProxy{socket: socket, to: addr, ways: map[string]*udpWay{}}
	go p.run()
	return p, nil
}

func (p *udpProxy) addr() string { return p.socket.LocalAddr().String() }

// way is that of the node that listens at an address.
func (p *udpProxy) way(from string) *udpWay {
	p.mu.Lock()
	defer p.mu.Unlock()
	w := p.ways[from]
	if w == nil {
		w = &udpWay{isNode: true}
		p.ways[from] = w
	}
	return w
}

// pass gives a packet to send, or not.
func (p *udpProxy) pass(w *udpWay, cut *atomic.Bool, packet []byte, send func([]byte)) {
	if !w.isNode {
		send(packet)
		return
	}
	if cut.Load() || rand.Int64N(100) < p.lossPercent.Load() {
		return
	}
	times := 1
	if rand.Int64N(100) < p.twicePercent.Load() {
		times = 2
	}
	d := time.Duration(p.delay.Load())
	kept := packet
	if d > 0 {
		kept = append([]byte(nil), packet...)
	}
	for range times {
		if d == 0 {
			send(kept)
			continue
		}
		time.AfterFunc(d/2+time.Duration(rand.Int64N(int64(d))), func() { send(kept) })
	}
}

func (p *udpProxy) run() {
	buf := make([]byte, 64<<10)
	for {
		n, from, err := p.socket.ReadFromUDP(buf)
		if errors.Is(err, net.ErrClosed) {
			p.hangUp()
			return
		}
		if err != nil {
			continue
		}
		if w := p.upstream(from); w != nil {
			p.pass(w, &w.cutThere, buf[:n], func(b []byte) { _, _ = w.up.Write(b) })
		}
	}
}

// upstream is the way of a sender, open towards the target.
func (p *udpProxy) upstream(from *net.UDPAddr) *udpWay {
	p.mu.Lock()
	defer p.mu.Unlock()
	w := p.ways[from.String()]
	if w != nil && w.up != nil {
		return w
	}
	c, err := net.DialUDP("udp", nil, p.to)
	if err != nil {
		return nil
	}
	if w == nil {
		w = new(udpWay)
		p.ways[from.String()] = w
	}
	w.up = c
	go func() {
		buf := make([]byte, 64<<10)
		for {
			n, err := c.Read(buf)
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if err != nil {
				time.Sleep(time.Millisecond) // nobody listens there at the moment
				continue
			}
			p.pass(w, &w.cutBack, buf[:n], func(b []byte) { _, _ = p.socket.WriteToUDP(b, from) })
		}
	}()
	return w
}

func (p *udpProxy) hangUp() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range p.ways {
		if w.up != nil {
			_ = w.up.Close()
		}
	}
}
