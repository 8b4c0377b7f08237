package main

import (
	"bytes"
	"errors"
	"net"
	"net/netip"
	"time"
)

// Sizes that keep the proxy from dropping packets at the rates of one machine.
const (
	proxyBufferBytes = 8 << 20
	proxyQueue       = 1 << 14 // packets
)

// delayProxy forwards UDP packets between any sender and one target. It delays them in both
// directions and keeps their order.
type delayProxy struct {
	front  *net.UDPConn
	target netip.AddrPort
	delay  time.Duration
	queue  chan delayedPacket
	closed chan struct{}
}

type delayedPacket struct {
	due  time.Time
	data []byte
	via  *net.UDPConn
	to   netip.AddrPort
}

func newDelayProxy(target string, delay time.Duration) (*delayProxy, error) {
	to, err := netip.ParseAddrPort(target)
	if err != nil {
		return nil, err
	}
	front, err := listenLoopback()
	if err != nil {
		return nil, err
	}
	p := &delayProxy{front, to, delay, make(chan delayedPacket, proxyQueue), make(chan struct{})}
	go p.serveSenders()
	go p.deliver()
	return p, nil
}

func listenLoopback() (*net.UDPConn, error) {
	c, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err == nil {
		_ = c.SetReadBuffer(proxyBufferBytes) // the kernel may grant less
	}
	return c, err
}

func (p *delayProxy) addr() string { return p.front.LocalAddr().String() }

func (p *delayProxy) close() {
	close(p.closed)
	_ = p.front.Close()
}

// serveSenders gives each sender a socket of its own, by which the target's replies are routed.
func (p *delayProxy) serveSenders() {
	sockets := map[netip.AddrPort]*net.UDPConn{}
	readPackets(p.front, func(data []byte, sender netip.AddrPort) {
		if sockets[sender] == nil {
			socket, err := listenLoopback()
			if err != nil {
				return // like a lost packet
			}
			sockets[sender] = socket
			go readPackets(socket, func(data []byte, _ netip.AddrPort) {
				p.enqueue(data, p.front, sender)
			})
		}
		p.enqueue(data, sockets[sender], p.target)
	})
	for _, socket := range sockets {
		_ = socket.Close()
	}
}

// readPackets calls handle for each packet until c is closed.
func readPackets(c *net.UDPConn, handle func(data []byte, from netip.AddrPort)) {
	buf := make([]byte, 64<<10)
	for {
		n, from, err := c.ReadFromUDPAddrPort(buf)
		if errors.Is(err, net.ErrClosed) {
			return
		} else if err == nil {
			handle(buf[:n], from)
		}
	}
}

func (p *delayProxy) enqueue(data []byte, via *net.UDPConn, to netip.AddrPort) {
	select {
	case p.queue <- delayedPacket{time.Now().Add(p.delay), bytes.Clone(data), via, to}:
	case <-p.closed:
	}
}

func (p *delayProxy) deliver() {
	for {
		select {
		case packet := <-p.queue:
			time.Sleep(time.Until(packet.due))
			_, _ = packet.via.WriteToUDPAddrPort(packet.data, packet.to) // like a lost packet
		case <-p.closed:
			return
		}
	}
}
