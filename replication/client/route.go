package client

import (
	"math/rand/v2"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// route is the order in which the addresses of a cluster are asked for something: the owners of the
// key, then whoever has answered when others had not, the other members, beginning at any of them,
// and the addresses that the client was given. Those that failed lately come after all others. It
// works out one at a time: nearly always the first will do.
type route struct {
	c      *ClusterClient
	ring   *wire.Ring
	owners []int
	first  int // of the owners
	begin  int // among the members
	bad    bool
	pos    int      // place in the order
	tried  []string // before the last
	last   string
}

func (c *ClusterClient) route(r *wire.Ring, op *wire.Op) route {
	part := op.Part
	if op.Kind != wire.KindPage {
		part = ring.PartitionOf(op.Key)
	}
	w := route{c: c, ring: r}
	if int(part) < len(r.Owners) {
		w.owners = r.Owners[part]
		w.first = c.firstReplica(r, op, part, w.owners)
	}
	return w
}

// another returns the next address, "" after the last.
func (w *route) next() string {
	if w.last != "" {
		w.tried = append(w.tried, w.last)
	}
	w.c.mu.Lock()
	defer w.c.mu.Unlock()
	for {
		addr, end := w.at(w.pos)
		w.pos++
		switch {
		case end && w.bad:
			w.last = ""
			return ""
		case end:
			w.bad, w.pos = true, 0
		case addr != "" && w.c.bad[addr] == w.bad && !slices.Contains(w.tried, addr):
			w.last = addr
			return addr
		}
	}
}

// at is the address at a place in the order, whether or not it failed or was asked.
func (w *route) at(i int) (addr string, end bool) {
	if i < len(w.owners) {
		return w.ring.Members[w.owners[(w.first+i)%len(w.owners)]].Addr, false
	}
	if i -= len(w.owners); i == 0 {
		return w.c.spare, false
	}
	if i--; i < len(w.ring.Members) {
		if i == 0 {
			w.begin = rand.IntN(len(w.ring.Members))
		}
		return w.ring.Members[(w.begin+i)%len(w.ring.Members)].Addr, false
	}
	if i -= len(w.ring.Members); i < len(w.c.seeds) {
		return w.c.seeds[i], false
	}
	return "", true
}
