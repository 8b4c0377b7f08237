package ring

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
)

// kvd uses consistent hashing with fixed partitions. Unlike Cassandra, it has no token ring on
// which nodes take positions. A key finds its replicas in two steps:
//
//  1. [PartitionOf] (ring.go) hashes the key to one of 1,024 partitions of equal size. This step
//     does not depend on the members, so a key never changes its partition.
//  2. A [Placement], defined in this file, is a table that lists the owners of each partition.
//
// When the members change, Placement.reassign starts from the previous table, and changes only as
// many entries as the balance requires. For example, three nodes with three replicas each own all
// 1,024 partitions. A fourth node takes over 256 from each of them, and no other data moves.
// shares.go computes how many replicas each member should have, and assign.go chooses which.

// Limits of a placement.
const (
	// MaxMembers equals the number of partitions, so that with equal weights every member is the
	// first owner of at least one; see [Placement].
	MaxMembers  = Partitions
	MaxReplicas = 16
	maxWeight   = 1_000_000

	maxNameBytes = 64
)

// Member is one node of the cluster.
type Member struct {
	ID NodeID
	// Addr is the address at which other nodes reach the member. Placement does not depend on it,
	// so it can change. It is empty if no node connects to the member.
	Addr string
	// ClientAddr is the address for clients, if it differs from Addr, as it may when clients are in
	// another network.
	ClientAddr string
	// Zone is the failure domain, such as a rack or a building. All members without a zone are in
	// the same zone. A Topology begins to spread replicas over zones once every member has one.
	Zone string
	// Weight is the member's share of the data, relative to the other members. 0 means 1.
	Weight int
	// State and Disk are set only in a Topology; elsewhere State has its zero value, Full. Disk is
	// the ID of the member's data directory, or 0 until that is known. It reveals whether a member
	// has returned with its data or with a replacement disk; see disks.go.
	State MemberState
	Disk  uint64
	// IsCatchingUp is set from when the topology records a replacement disk until that disk has the
	// data of the other replicas; see losses.go.
	IsCatchingUp bool
}

// Placement maps each partition to its owners, which are the members that store its replicas. The
// owners of a partition are listed in preference order, and the one at the head of that list is its
// first owner.
//
// A placement is computed deterministically (see assign.go), so all nodes derive the same placement
// from the same inputs: the members, N and, after a membership change, the previous placement.
// Nodes verify this by comparing [Placement.Digest]. The computation follows these rules:
//
//   - Each partition has N distinct owners in N distinct zones. With fewer than N zones, the owners
//     are spread over the zones as evenly as the zone sizes allow.
//   - Within these constraints, the replicas are distributed in proportion to the weights, exactly
//     except for rounding to whole partitions. So is the role of first owner.
//   - A member holds at most one replica of a partition. If its weight entitles it to more, the
//     excess goes to the other members.
//
// [NewPlacement] computes a placement from scratch, and Placement.reassign from its predecessor.
// [Topology.Placement] returns the placement of a running cluster, in which partitions may be
// moving from old to new owners; see [Phase].
//
// A Placement is immutable and safe for concurrent use. It must not be copied, and the caller must
// not modify its slices.
type Placement struct {
	Epoch   uint64   // increases with each membership change, starting at 1
	N       int      // replicas of each partition
	Members []Member // sorted by ID; a weight of 0 is normalized to 1

	index    map[NodeID]int       // index into Members
	byNumber map[uint32]int       // index into Members, by NodeID.Number, a 32-bit hash of the ID
	owners   [Partitions][]NodeID // in preference order
	held     [][]Partition        // partitions that each member owns, ascending

	// Only a placement that comes from a Topology has these two. moves holds the partitions whose
	// owners are changing. epochs holds the partition epoch of each partition: the epoch in which
	// its ownership last changed.
	moves  map[Partition]*Ownership // see Move
	epochs *[Partitions]uint64      // see EpochOf; nil if all equal Epoch

	fallbacks [Partitions]atomic.Pointer[[]NodeID] // results of Fallbacks, computed on first use
}

// PlacementError reports an invalid member list, epoch or replication factor.
type PlacementError struct {
	Member NodeID // the invalid member, if the error concerns one
	Reason string
}

func (e *PlacementError) Error() string {
	if e.Member == "" {
		return "invalid placement: " + e.Reason
	}
	return fmt.Sprintf("invalid placement: member %q: %s", e.Member, e.Reason)
}

// NewPlacement places n replicas of each partition from scratch. The order of the members does not
// matter. Errors have the type [*PlacementError].
func NewPlacement(epoch uint64, members []Member, n int) (*Placement, error) {
	p, err := newUnassigned(epoch, members, n)
	if err != nil {
		return nil, err
	}
	if err := checkReplicas(n, len(members)); err != nil {
		return nil, err
	}
	return p, p.assign(newAssignment(p.Members, n))
}

// reassign returns the successor of p for new members, weights or n, and the number of replicas
// that must be copied to a new owner. The result is as balanced as a placement from scratch, and
// moves close to the minimum number of replicas. It therefore depends on p, not only on the
// members.
func (p *Placement) reassign(epoch uint64, members []Member, n int) (*Placement, int, error) {
	if epoch <= p.Epoch {
		return nil, 0, &PlacementError{
			Reason: fmt.Sprintf("epoch %d does not follow %d", epoch, p.Epoch)}
	}

	next, err := newUnassigned(epoch, members, n)
	if err != nil {
		return nil, 0, err
	}
	if err := checkReplicas(n, len(members)); err != nil {
		return nil, 0, err
	}
	if err := next.assignFrom(p.Owners); err != nil {
		return nil, 0, err
	}

	moved := 0
	for part := range Partition(Partitions) {
		for _, id := range next.Owners(part) {
			if !p.Owns(id, part) {
				moved++
			}
		}
	}
	return next, moved, nil
}

// assignFrom assigns the owners of p. It starts from those previous owners that are still members,
// and changes them as needed to restore the balance.
func (p *Placement) assignFrom(previousOwners func(Partition) []NodeID) error {
	a := newAssignment(p.Members, p.N)
	for part := range Partitions {
		for rank, id := range previousOwners(Partition(part)) {
			if i, isMember := p.index[id]; isMember {
				a.add(part, i)
				if rank == 0 {
					a.first[part] = i
				}
			}
		}
	}
	return p.assign(a)
}

func checkReplicas(n, members int) error {
	if n >= 1 && n <= MaxReplicas && n <= members {
		return nil
	}
	return &PlacementError{Reason: fmt.Sprintf("cannot place %d replicas on %d members; the "+
		"replication factor must be 1 to %d", n, members, min(MaxReplicas, members))}
}

// newUnassigned validates the members and returns a placement that has no owners yet.
func newUnassigned(epoch uint64, members []Member, n int) (*Placement, error) {
	p := &Placement{Epoch: epoch, N: n, Members: slices.Clone(members)}
	switch {
	case epoch == 0:
		return nil, &PlacementError{Reason: "the epoch must be at least 1"}
	case len(members) == 0:
		return nil, &PlacementError{Reason: "no members"}
	case len(members) > MaxMembers:
		return nil, &PlacementError{Reason: fmt.Sprintf("%d members exceed the limit of %d",
			len(members), MaxMembers)}
	}

	slices.SortFunc(p.Members, func(a, b Member) int { return cmp.Compare(a.ID, b.ID) })
	p.index = make(map[NodeID]int, len(members))
	p.byNumber = make(map[uint32]int, len(members))
	addrs := make(map[string]NodeID, len(members))

	for i := range p.Members {
		m := &p.Members[i]
		m.Weight = cmp.Or(m.Weight, 1)
		if reason := m.validate(); reason != "" {
			return nil, &PlacementError{Member: m.ID, Reason: reason}
		}

		// The ID, its number and the address must each identify one member.
		if _, isTaken := p.index[m.ID]; isTaken {
			return nil, &PlacementError{Member: m.ID, Reason: "listed twice"}
		}
		if other, isTaken := p.byNumber[m.ID.Number()]; isTaken {
			return nil, &PlacementError{Member: m.ID, Reason: fmt.Sprintf(
				"its ID has the same hash as %q; choose another ID", p.Members[other].ID)}
		}
		if other, isTaken := addrs[m.Addr]; isTaken && m.Addr != "" {
			return nil, &PlacementError{Member: m.ID,
				Reason: fmt.Sprintf("has the same address as %q", other)}
		}

		p.index[m.ID] = i
		p.byNumber[m.ID.Number()] = i
		addrs[m.Addr] = m.ID
	}

	return p, nil
}

// validate returns the reason why the member's own fields are invalid, or "" if they are valid.
func (m *Member) validate() string {
	switch {
	case m.ID == "":
		return "the node ID is empty"
	case !isValidName(string(m.ID)):
		return "a node ID must be at most 64 letters, digits, '.', '_' or '-'"
	case !isValidName(m.Zone):
		return "a zone must be at most 64 letters, digits, '.', '_' or '-'"
	case m.Weight < 1 || m.Weight > maxWeight:
		return fmt.Sprintf("weight %d is outside the range 1 to %d", m.Weight, maxWeight)
	}
	return ""
}

func isValidName(s string) bool {
	return len(s) <= maxNameBytes && !strings.ContainsFunc(s, isForbiddenInName)
}

func isForbiddenInName(r rune) bool {
	switch {
	case 'A' <= r && r <= 'Z', 'a' <= r && r <= 'z', '0' <= r && r <= '9':
		return false
	}
	return r != '.' && r != '_' && r != '-'
}

// assign solves the partial assignment a and stores the resulting owners in p.
func (p *Placement) assign(a *assignment) error {
	a.solve()
	if reason := a.validate(); reason != "" {
		return &PlacementError{Reason: reason}
	}

	// The owner lists of all partitions share one allocation.
	all := make([]NodeID, 0, Partitions*p.N)
	for part := range Partitions {
		start := len(all)
		for _, i := range a.order(part) {
			all = append(all, p.Members[i].ID)
		}
		p.owners[part] = all[start:len(all):len(all)]
	}
	p.indexHeld()
	return nil
}

// indexHeld derives p.held from p.owners.
func (p *Placement) indexHeld() {
	p.held = make([][]Partition, len(p.Members))
	for part, owners := range p.owners {
		for _, id := range owners {
			i := p.index[id]
			p.held[i] = append(p.held[i], Partition(part))
		}
	}
}

// Digest returns a hash of the epoch, N, the members with their zones and weights, and the owners
// of all partitions. It does not depend on addresses.
func (p *Placement) Digest() uint64 {
	b := binary.AppendUvarint(nil, Partitions)
	b = binary.AppendUvarint(b, p.Epoch)
	b = binary.AppendUvarint(b, uint64(p.N))
	b = binary.AppendUvarint(b, uint64(len(p.Members)))
	for _, m := range p.Members {
		b = fields.AppendField(b, []byte(m.ID))
		b = fields.AppendField(b, []byte(m.Zone))
		b = binary.AppendUvarint(b, uint64(m.Weight))
	}
	for _, owners := range p.owners {
		for _, id := range owners {
			b = binary.AppendUvarint(b, uint64(p.index[id]))
		}
	}
	return xxhash.Sum64(b)
}

// String lists the inputs of the placement, for example "n1 n2@zone*2 n3, 3 replicas".
func (p *Placement) String() string {
	var b strings.Builder
	for _, m := range p.Members {
		b.WriteString(string(m.ID))
		if m.Zone != "" {
			b.WriteString("@" + m.Zone)
		}
		if m.Weight != 1 {
			fmt.Fprintf(&b, "*%d", m.Weight)
		}
		b.WriteByte(' ')
	}
	return fmt.Sprintf("%s, %d replicas", strings.TrimSuffix(b.String(), " "), p.N)
}

// Owners returns the owners of a partition in preference order. During a move, these are the owners
// that serve reads. It does not allocate.
func (p *Placement) Owners(part Partition) []NodeID { return p.owners[part] }

// Owns reports whether a member is among the [Placement.Owners] of a partition.
func (p *Placement) Owns(id NodeID, part Partition) bool {
	return slices.Contains(p.Owners(part), id)
}

// Owned returns the partitions that a member owns, in ascending order. Those are exactly the ones
// that it shares with itself.
func (p *Placement) Owned(id NodeID) []Partition { return p.Shared(id, id) }

// HoldsData reports whether a member owns at least one partition. In the placement of a Topology, a
// member may own none: for example while it joins, or in a cluster of two members in which the
// other member stores all partitions. The member without data is then called the standby node.
func (p *Placement) HoldsData(id NodeID) bool {
	i, isMember := p.index[id]
	return isMember && len(p.held[i]) > 0
}

// Shared returns the partitions that both members own, in ascending order. These are the partitions
// that they compare in anti-entropy.
func (p *Placement) Shared(a, b NodeID) []Partition {
	i, isMember := p.index[a]
	if !isMember {
		return nil
	}
	var parts []Partition
	for _, part := range p.held[i] {
		if p.Owns(b, part) {
			parts = append(parts, part)
		}
	}
	return parts
}

// Fallbacks returns the fallback replicas of a partition, in preference order. In a sloppy quorum,
// a fallback replica accepts a write for an owner that is unreachable, and hands it off later.
// Every regular member (state [Full], as opposed to joining or leaving, for example) qualifies,
// unless it is among the [Placement.Writers] of the partition: its owners or, during a move, its
// old and new owners.
//
// The list starts with one member from each zone that has no writer, so that those fallback
// replicas fail independently of the writers and of each other. Both parts of the list are ordered
// by rendezvous hash. That order differs for each partition, which spreads the load of a failed
// node over the cluster. The list is cached, and the caller must not modify it.
func (p *Placement) Fallbacks(part Partition) []NodeID {
	if cached := p.fallbacks[part].Load(); cached != nil {
		return *cached
	}

	// Rank the members that qualify, highest score first.
	type candidate struct {
		score  uint64
		member int
	}
	writers := p.Writers(part)
	usedZones := map[string]bool{}
	candidates := make([]candidate, 0, len(p.Members))
	for i, m := range p.Members {
		if slices.Contains(writers, m.ID) {
			usedZones[m.Zone] = true
		} else if m.State == Full {
			candidates = append(candidates, candidate{rendezvous(int(part), nameHash(m.ID)), i})
		}
	}
	slices.SortFunc(candidates, func(a, b candidate) int {
		return cmp.Or(cmp.Compare(b.score, a.score), cmp.Compare(a.member, b.member))
	})

	// Move the best candidate of each unused zone to the front.
	list := make([]NodeID, 0, len(candidates))
	rest := make([]NodeID, 0, len(candidates))
	for _, c := range candidates {
		if m := &p.Members[c.member]; usedZones[m.Zone] {
			rest = append(rest, m.ID)
		} else {
			usedZones[m.Zone] = true
			list = append(list, m.ID)
		}
	}
	list = append(list, rest...)

	p.fallbacks[part].Store(&list) // concurrent callers store equal lists
	return list
}

// Member returns the member with the given ID.
func (p *Placement) Member(id NodeID) (Member, bool) {
	i, ok := p.index[id]
	if !ok {
		return Member{}, false
	}
	return p.Members[i], true
}

// ByNumber returns the member with the given [NodeID.Number].
func (p *Placement) ByNumber(number uint32) (Member, bool) {
	i, ok := p.byNumber[number]
	if !ok {
		return Member{}, false
	}
	return p.Members[i], true
}

func nameHash(id NodeID) uint64 { return xxhash.Sum64String(string(id)) }

// rendezvous returns the rendezvous hash of a partition and a member's nameHash (Thaler and
// Ravishankar, "Using name-based mappings to increase hit rates", 1998). It is a pseudorandom score
// that is independent of all other members. The mixing function is that of splitmix64.
func rendezvous(part int, member uint64) uint64 {
	h := member + uint64(part+1)*0x9e3779b97f4a7c15
	h = (h ^ h>>30) * 0xbf58476d1ce4e5b9
	h = (h ^ h>>27) * 0x94d049bb133111eb
	return h ^ h>>31
}
