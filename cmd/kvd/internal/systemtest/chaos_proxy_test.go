package systemtest

import (
	"errors"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// udpProxy forwards packets to one node. On request it drops, duplicates, delays and reorders the
// packets between nodes. It recognizes nodes by their source address, because they send from their
// listen port. Packets of clients have faults of their own, as on a link between two sites.
type udpProxy struct {
	socket *net.UDPConn
	to     *net.UDPAddr

	lossPercent, duplicatePercent atomic.Int64 // apply to both directions
	delay                         atomic.Int64 // nanoseconds
	clientDelay                   atomic.Int64 // nanoseconds, in each direction
	areClientsCut                 atomic.Bool
	delayed                       chan func()

	mu     sync.Mutex
	routes map[string]*udpRoute // by the address of the sender
}

// udpRoute is the path between one sender and the target of the proxy.
type udpRoute struct {
	isNode                     bool
	cutToTarget, cutFromTarget atomic.Bool  // drop the packets of one direction
	lossPercent                atomic.Int64 // in addition to that of the proxy
	up                         *net.UDPConn // the sender's socket to the target; nil until its first packet
}

// proxyBufferBytes keeps a proxy from losing packets while it waits for a processor.
const proxyBufferBytes = 4 << 20

func newUDPProxy(to string) (*udpProxy, error) {
	addr, err := net.ResolveUDPAddr("udp", to)
	if err != nil {
		return nil, err
	}
	socket, err := net.ListenUDP("udp", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		return nil, err
	}
	_ = socket.SetReadBuffer(proxyBufferBytes)
	p := &udpProxy{socket: socket, to: addr, routes: map[string]*udpRoute{}, delayed: make(chan func(), 8192)}
	go p.run()
	return p, nil
}

func (p *udpProxy) addr() string { return p.socket.LocalAddr().String() }

// route returns the route of the node that listens on from, and creates it if necessary.
func (p *udpProxy) route(from string) *udpRoute {
	p.mu.Lock()
	defer p.mu.Unlock()
	w := p.routes[from]
	if w == nil {
		w = &udpRoute{isNode: true}
		p.routes[from] = w
	}
	return w
}

// forward calls send zero, one or two times, according to the configured faults.
func (p *udpProxy) forward(w *udpRoute, cut *atomic.Bool, packet []byte, send func([]byte)) {
	if !w.isNode {
		p.forwardForClient(packet, send)
		return
	}
	if cut.Load() || rand.Int64N(100) < p.lossPercent.Load()+w.lossPercent.Load() {
		return
	}
	times := 1
	if rand.Int64N(100) < p.duplicatePercent.Load() {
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

func (p *udpProxy) forwardForClient(packet []byte, send func([]byte)) {
	switch delay := time.Duration(p.clientDelay.Load()); {
	case p.areClientsCut.Load():
	case delay == 0:
		send(packet)
	default:
		kept, due := append([]byte(nil), packet...), time.Now().Add(delay)
		select {
		case p.delayed <- func() { time.Sleep(time.Until(due)); send(kept) }:
		default: // a full queue drops the packet
		}
	}
}

// sendDelayed keeps the order of the delayed packets of clients, until done is closed.
func (p *udpProxy) sendDelayed(done <-chan struct{}) {
	for {
		select {
		case send := <-p.delayed:
			send()
		case <-done:
			return
		}
	}
}

func (p *udpProxy) run() {
	done := make(chan struct{})
	defer close(done)
	go p.sendDelayed(done)
	buf := make([]byte, 64<<10)
	for {
		n, from, err := p.socket.ReadFromUDP(buf)
		if errors.Is(err, net.ErrClosed) {
			p.closeRoutes()
			return
		}
		if err != nil {
			continue
		}
		if w := p.upstream(from); w != nil {
			p.forward(w, &w.cutToTarget, buf[:n], func(b []byte) { _, _ = w.up.Write(b) })
		}
	}
}

// upstream returns the route of a sender, and connects it to the target if necessary.
func (p *udpProxy) upstream(from *net.UDPAddr) *udpRoute {
	p.mu.Lock()
	defer p.mu.Unlock()
	w := p.routes[from.String()]
	if w != nil && w.up != nil {
		return w
	}
	c, err := net.DialUDP("udp", nil, p.to)
	if err != nil {
		return nil
	}
	if w == nil {
		w = new(udpRoute)
		p.routes[from.String()] = w
	}
	_ = c.SetReadBuffer(proxyBufferBytes)
	w.up = c
	go func() {
		buf := make([]byte, 64<<10)
		for {
			n, err := c.Read(buf)
			if errors.Is(err, net.ErrClosed) {
				return
			}
			if err != nil {
				time.Sleep(time.Millisecond) // the target is down
				continue
			}
			p.forward(w, &w.cutFromTarget, buf[:n], func(b []byte) { _, _ = p.socket.WriteToUDP(b, from) })
		}
	}()
	return w
}

func (p *udpProxy) closeRoutes() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range p.routes {
		if w.up != nil {
			_ = w.up.Close()
		}
	}
}
