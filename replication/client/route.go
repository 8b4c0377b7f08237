package client

import (
	"cmp"
	"hash/maphash"
	"math/rand/v2"
	"slices"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// route iterates over the addresses at which a request is attempted: the replicas of the key, the
// spare address (see routingTable.spare), the other members from a random starting point, and the
// seeds. The first pass over them returns only the healthy ones, and further passes return the slow
// and the silent ones (see routingTable.verdict). Addresses are computed lazily, because the first
// one almost always succeeds.
type route struct {
	c      *ClusterClient
	ring   *wire.Ring
	owners []int           // the replicas of the key, as indexes of ring.Members
	feed   []string        // for a request of the change feed, precedes all others; see feedRoute
	first  int             // index in owners of the replica to try first
	begin  int             // index of the member to try first
	pass   verdict.Verdict // the worst one that the current pass accepts
	pos    int             // position in the current pass
	tried  []string        // returned before last; a first attempt does not allocate
	last   string
}

// route returns the route of op. A page of a scan (KindPage) names its partition instead of a key.
// KindJournal and KindAwait are the requests of a client that watches a change feed; see watch.go.
func (c *ClusterClient) route(r *wire.Ring, op *wire.Op) route {
	part := op.Part
	if op.Kind != wire.KindPage {
		part = ring.PartitionOf(op.Key)
	}
	w := route{c: c, ring: r}
	if op.Kind == wire.KindJournal || op.Kind == wire.KindAwait {
		w.feed = c.feedRoute(r, c.table().feedAddr)
	} else if int(part) < min(len(r.Owners), ring.Partitions) {
		w.owners = r.Owners[part]
		w.first = c.firstReplica(r, op, part, w.owners)
	}
	return w
}

// feedRoute returns the addresses of the members and the seeds in the order in which the client's
// watchers try them, rotated to begin at first if that is among them. Any member serves any prefix
// equally well. Each client therefore has a random order of its own, which spreads the watchers of
// a prefix, also those that leave a failed node. The members in the client's zone come first.
func (c *ClusterClient) feedRoute(r *wire.Ring, first string) []string {
	var near, far []string
	for i := range r.Members {
		if m := &r.Members[i]; c.Zone != "" && m.Zone == c.Zone {
			near = append(near, m.Addr)
		} else {
			far = append(far, m.Addr)
		}
	}

	byHash := func(a, b string) int {
		return cmp.Compare(maphash.String(c.feedSeed, a), maphash.String(c.feedSeed, b))
	}
	slices.SortFunc(near, byHash)
	slices.SortFunc(far, byHash)
	addrs := slices.DeleteFunc(append(near, far...), func(addr string) bool { return addr == "" })
	for _, seed := range c.seeds {
		if !slices.Contains(addrs, seed) {
			addrs = append(addrs, seed)
		}
	}

	at := max(0, slices.Index(addrs, first))
	return slices.Concat(addrs[at:], addrs[:at])
}

// firstReplica returns the index in owners of the replica to try first:
//
//   - For a page of a scan that may extend to the last partition, the node that has sent the ring,
//     unless the client has a zone. op.LastPart is 0 in any request but a page of several
//     partitions; see scanspan.go.
//   - For a request in a linearizable bucket, the partition leader.
//   - Otherwise a replica in the client's zone that is neither slow nor silent.
//
// If that node is unknown or is not an owner, the result is 0, the first owner.
func (c *ClusterClient) firstReplica(r *wire.Ring, op *wire.Op, part ring.Partition,
	owners []int) int {
	if op.LastPart == ring.Partitions-1 && c.Zone == "" {
		// The page may span all remaining partitions, and so be the only request of a scan. The
		// node that has sent the ring is connected already, which saves a handshake.
		sentRing := func(i int) bool { return r.Members[i].ID == r.Self }
		return max(0, slices.IndexFunc(owners, sentRing))
	}

	leader, isKnown := c.leaders.get(part)
	if !isKnown && c.Zone == "" {
		return 0
	}

	t := c.table()
	policy, _ := t.rules.Of(op.Key)
	isLinearizable := len(op.Key) > 0 && policy == version.Linearizable
	needsLeader := op.Kind == wire.KindChange || op.Kind == wire.KindTransact || isLinearizable
	return max(0, slices.IndexFunc(owners, func(i int) bool {
		m := &r.Members[i]
		if needsLeader {
			return isKnown && m.ID.Number() == leader
		}
		return c.Zone != "" && m.Zone == c.Zone && !t.isAvoided(m.Addr)
	}))
}

// next returns the next address, or "" if there are no more.
func (w *route) next() string {
	if w.last != "" {
		w.tried = append(w.tried, w.last)
	}

	t := w.c.table()
	for {
		addr, end := w.at(w.pos, t)
		w.pos++
		switch {
		case end && w.pass == verdict.Silent:
			w.last = ""
			return ""
		case end:
			w.pass++
			w.pos = 0
		case addr != "" && t.verdict(addr) <= w.pass && !slices.Contains(w.tried, addr):
			w.last = addr
			return addr
		}
	}
}

// at returns the address at position i, even if it has failed or was already returned.
func (w *route) at(i int, t *routingTable) (addr string, end bool) {
	if i < len(w.feed) {
		return w.feed[i], false
	}

	i -= len(w.feed)
	if i < len(w.owners) {
		return w.ring.Members[w.owners[(w.first+i)%len(w.owners)]].Addr, false
	}

	i -= len(w.owners)
	if i == 0 {
		return t.spare, false
	}

	i--
	if i < len(w.ring.Members) {
		if i == 0 {
			w.begin = rand.IntN(len(w.ring.Members))
		}
		return w.ring.Members[(w.begin+i)%len(w.ring.Members)].Addr, false
	}

	i -= len(w.ring.Members)
	if i < len(w.c.seeds) {
		return w.c.seeds[i], false
	}
	return "", true
}
