// Package udpproxy injects network faults between the processes of a test or a benchmark. A node
// advertises the address of its [Proxy], which can drop, duplicate, delay and reorder the packets
// of other nodes. Clients have faults of their own, as on a link between two sites. The package is
// not part of the stable API.
package udpproxy

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"net"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"
)

// Sizes that keep a proxy from dropping packets at the rates of one machine.
const (
	bufferBytes  = 8 << 20
	queuePackets = 1 << 15
)

// Proxy forwards UDP packets between any sender and one target on loopback. A sender is a client
// unless [Proxy.Peer] has registered it. The faults apply in each direction, and may be changed at
// any time.
type Proxy struct {
	PeerLossPercent      atomic.Int64
	PeerDuplicatePercent atomic.Int64
	PeerDelay            atomic.Int64 // mean nanoseconds; varies by 50%, which reorders packets
	ClientDelay          atomic.Int64 // nanoseconds; keeps the order of packets
	AreClientsCut        atomic.Bool

	front   *net.UDPConn
	target  netip.AddrPort
	peers   sync.Map    // netip.AddrPort to *Link
	delayed chan func() // each waits until a client's packet is due, and sends it
}

// Link holds the faults between one peer and the target.
type Link struct {
	CutToTarget, CutFromTarget atomic.Bool
	LossPercent                atomic.Int64 // in addition to Proxy.PeerLossPercent
}

// New starts a proxy without faults for the target IP:PORT.
func New(target string) (*Proxy, error) {
	to, err := netip.ParseAddrPort(target)
	if err != nil {
		return nil, err
	}

	front, err := listen()
	if err != nil {
		return nil, err
	}

	p := &Proxy{front: front, target: to, delayed: make(chan func(), queuePackets)}
	go p.serve()
	go func() {
		for send := range p.delayed {
			send()
		}
	}()
	return p, nil
}

// Addr returns the address that senders use in place of the target's.
func (p *Proxy) Addr() string { return p.front.LocalAddr().String() }

// Close stops the proxy. It may be called more than once.
func (p *Proxy) Close() { _ = p.front.Close() }

// Peer registers the sender IP:PORT as a peer, and returns its link. A node sends from the address
// on which it listens.
func (p *Proxy) Peer(addr string) *Link {
	link, _ := p.peers.LoadOrStore(netip.MustParseAddrPort(addr), new(Link))
	return link.(*Link)
}

// serve gives each sender a socket of its own, by which the target's replies are routed.
func (p *Proxy) serve() {
	sockets := map[netip.AddrPort]*net.UDPConn{}
	var readers sync.WaitGroup
	readPackets(p.front, func(data []byte, sender netip.AddrPort) {
		if sockets[sender] == nil {
			socket, err := listen()
			if err != nil {
				return // like a lost packet
			}
			sockets[sender] = socket
			readers.Go(func() {
				readPackets(socket, func(data []byte, from netip.AddrPort) {
					if from == p.target {
						p.forward(sender, packet{data, p.front, sender})
					}
				})
			})
		}
		p.forward(sender, packet{data, sockets[sender], p.target})
	})

	for _, socket := range sockets {
		_ = socket.Close()
	}
	readers.Wait()
	close(p.delayed)
}

type packet struct {
	data []byte
	via  *net.UDPConn
	to   netip.AddrPort
}

func (k packet) send()         { _, _ = k.via.WriteToUDPAddrPort(k.data, k.to) }
func (k packet) clone() packet { return packet{bytes.Clone(k.data), k.via, k.to} }

// forward applies the faults of a sender to one of its packets, or to a reply.
func (p *Proxy) forward(sender netip.AddrPort, k packet) {
	link, isPeer := p.peers.Load(sender)
	switch delay := time.Duration(p.ClientDelay.Load()); {
	case isPeer:
		p.forwardForPeer(link.(*Link), k)
	case p.AreClientsCut.Load(): // drop the packet
	case delay == 0:
		k.send()
	default:
		kept := k.clone()
		due := time.Now().Add(delay)
		select {
		case p.delayed <- func() { time.Sleep(time.Until(due)); kept.send() }:
		default: // a full queue drops the packet
		}
	}
}

func (p *Proxy) forwardForPeer(link *Link, k packet) {
	cut := &link.CutFromTarget
	if k.to == p.target {
		cut = &link.CutToTarget
	}
	if cut.Load() || rand.Int64N(100) < p.PeerLossPercent.Load()+link.LossPercent.Load() {
		return
	}

	copies := 1
	if rand.Int64N(100) < p.PeerDuplicatePercent.Load() {
		copies = 2
	}

	for range copies {
		if delay := time.Duration(p.PeerDelay.Load()); delay > 0 {
			time.AfterFunc(delay/2+rand.N(delay), k.clone().send)
		} else {
			k.send()
		}
	}
}

func listen() (*net.UDPConn, error) {
	c, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err == nil {
		_ = c.SetReadBuffer(bufferBytes) // the kernel may grant less
	}
	return c, err
}

// readPackets calls handle for each packet until c is closed. It reuses the memory of data.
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
