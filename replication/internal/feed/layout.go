package feed

import (
	"encoding/binary"
	"slices"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/ring"
)

// Layout is what a watcher needs to know of a topology. It identifies nodes by their numbers, and
// is immutable.
type Layout struct {
	ID      uint64 // a hash of the cluster ID, the generation and the epoch; never 0
	epoch   uint64
	members []uint32 // except those that were declared dead
	parts   [ring.Partitions]replicas
}

// replicas lists the nodes that store one partition.
type replicas struct {
	owners   []uint32 // the nodes that serve reads
	others   []uint32 // during a move, the old or new owners that do not serve reads
	isAtRest bool     // no other node has data of the partition; see IsAtRest
}

// LayoutID returns the ID of the layout of a topology. The generation changes with a forced
// recovery, and the epoch with each change that nodes must act on; see ring.Topology.
func LayoutID(cluster, generation, epoch uint64) uint64 {
	var b [24]byte
	binary.LittleEndian.PutUint64(b[0:], cluster)
	binary.LittleEndian.PutUint64(b[8:], generation)
	binary.LittleEndian.PutUint64(b[16:], epoch)
	return max(xxhash.Sum64(b[:]), 1)
}

// NewLayout returns the layout of a placement.
func NewLayout(id uint64, p *ring.Placement) *Layout {
	l := &Layout{ID: id, epoch: p.Epoch}
	for _, m := range p.Members {
		if m.State != ring.Lost {
			l.members = append(l.members, m.ID.Number())
		}
	}

	for part := range ring.Partition(ring.Partitions) {
		r := &l.parts[part]
		move := p.Move(part)
		r.owners = numbers(p.Owners(part))
		r.isAtRest = IsAtRest(move)
		// While a partition moves, a write also needs a quorum of the nodes that do not serve its
		// reads: first the future owners, and after the switch the former ones. See ring.Ownership.
		switch {
		case move == nil:
			// Writes go to the owners only.
		case move.Phase == ring.Copying:
			r.others = numbers(move.To)
		case move.Phase == ring.Switching:
			r.others = numbers(move.From)
		}
	}

	return l
}

// IsAtRest reports whether only the owners have data of a partition, given its Placement.Move. That
// is so if the partition is not moving, and no former owner has yet to give up its data.
func IsAtRest(move *ring.Ownership) bool {
	return move == nil || (!move.Moving() && len(move.Left) == 0)
}

func numbers(ids []ring.NodeID) []uint32 {
	all := make([]uint32, len(ids))
	for i, id := range ids {
		all[i] = id.Number()
	}
	return all
}

// StandaloneLayout is the layout of every standalone node, whose node number is 0.
var StandaloneLayout = func() *Layout {
	l := &Layout{ID: LayoutID(0, 0, 0), members: []uint32{0}}
	for part := range l.parts {
		l.parts[part] = replicas{owners: l.members, isAtRest: true}
	}
	return l
}()

func (l *Layout) isMember(node uint32) bool { return slices.Contains(l.members, node) }

// hasMajority reports whether the function counts returns true for a majority of the nodes. It
// returns true for an empty list.
func hasMajority(nodes []uint32, counts func(node uint32) bool) bool {
	n := 0
	for _, node := range nodes {
		if counts(node) {
			n++
		}
	}
	return len(nodes) == 0 || n > len(nodes)/2
}

func (l *Layout) appendTo(b []byte) []byte {
	b = binary.LittleEndian.AppendUint64(b, l.ID)
	b = binary.AppendUvarint(b, l.epoch)
	b = appendNodes(b, l.members)
	for i := range l.parts {
		b = appendNodes(b, l.parts[i].owners)
		b = appendNodes(b, l.parts[i].others)
		b = appendBool(b, l.parts[i].isAtRest)
	}
	return b
}

func appendNodes(b []byte, nodes []uint32) []byte {
	b = binary.AppendUvarint(b, uint64(len(nodes)))
	for _, node := range nodes {
		b = binary.LittleEndian.AppendUint32(b, node)
	}
	return b
}

func (d *decoder) layout() *Layout {
	l := &Layout{ID: d.Fixed64(), epoch: d.Uvarint(), members: d.nodes(ring.MaxMembers)}
	for i := range l.parts {
		l.parts[i] = replicas{owners: d.nodes(ring.MaxReplicas), others: d.nodes(ring.MaxReplicas),
			isAtRest: d.bool()}
	}
	return l
}

func (d *decoder) nodes(limit int) []uint32 {
	nodes := make([]uint32, d.count(limit))
	for i := range nodes {
		nodes[i] = d.Fixed32()
	}
	return nodes
}
