package ring

// shares holds the targets of the placement algorithm (assign.go): how many replicas each member
// should store, and of how many partitions it should be the first owner, which heads the preference
// list. It uses only integer arithmetic, because floating-point results can differ between machines
// and all nodes must compute the same placement.
type shares struct {
	*claims
	replicas []int // target number of replicas of each member
	firsts   []int // target number of first ownerships of each member

	zoneOf       []int // zone index of each member
	zoneReplicas []int // sum of replicas over the members of each zone

	// Each partition has between lower[z] and upper[z] replicas in zone z, and the two bounds
	// differ by at most one. extras is the number of its replicas beyond the sum of the lower
	// bounds. Each of those is in a different zone.
	lower, upper []int
	extras       int
}

// computeShares computes the shares for n replicas. All nodes must pass the members in the same
// order.
func computeShares(members []Member, n int) *shares {
	s := &shares{claims: newClaims(members)}
	s.replicas = make([]int, len(members))
	s.firsts = make([]int, len(members))
	s.divideZones(members, n)

	// The limits on members and zones are nested, so they form a polymatroid, for which a greedy
	// choice is optimal. Once the lower bounds are met, each replica can therefore go in turn to
	// the member with the best claim that the bounds allow.
	s.zoneReplicas = make([]int, len(s.lower))
	give := func(count int, isEligible func(i int) bool) {
		for ; count > 0; count-- {
			i := s.best(s.replicas, isEligible)
			s.replicas[i]++
			s.zoneReplicas[s.zoneOf[i]]++
		}
	}
	for zone, lower := range s.lower {
		give(lower*Partitions, func(i int) bool {
			return s.zoneOf[i] == zone && s.replicas[i] < Partitions
		})
	}
	give(s.extras*Partitions, func(i int) bool {
		zone := s.zoneOf[i]
		return s.replicas[i] < Partitions &&
			s.zoneReplicas[zone] < s.upper[zone]*Partitions
	})

	// A member can be the first owner only of partitions that it owns.
	for range Partitions {
		i := s.best(s.firsts, func(i int) bool { return s.firsts[i] < s.replicas[i] })
		s.firsts[i]++
	}
	return s
}

// divideZones computes the bounds on a partition's replicas in each zone. It deals n replicas to
// the zones round-robin, and skips a zone once all of its members have one. The bounds leave open
// which zones receive a replica in the last round.
func (s *shares) divideZones(members []Member, n int) {
	zoneIndex := map[string]int{}
	var sizes []int // number of members in each zone
	s.zoneOf = make([]int, len(members))
	for i, m := range members {
		zone, known := zoneIndex[m.Zone]
		if !known {
			zone = len(sizes)
			zoneIndex[m.Zone] = zone
			sizes = append(sizes, 0)
		}
		sizes[zone]++
		s.zoneOf[i] = zone
	}

	// Each iteration is one round. The lower bounds are the state before it, and the upper bounds
	// the state after it.
	s.lower, s.upper = make([]int, len(sizes)), make([]int, len(sizes))
	for dealt := 0; dealt < n; {
		s.extras = n - dealt
		dealt = 0
		for zone, size := range sizes {
			s.lower[zone] = s.upper[zone]
			s.upper[zone] = min(size, s.upper[zone]+1)
			dealt += s.upper[zone]
		}
	}
}

// claims apportions seats, which are replicas or first ownerships, to members by weight, in the way
// that a parliament's seats are apportioned by votes. A member's claim to one more seat is
// weight / (seats + 1/2), which is Webster's method (1832). This is the unbiased method under which
// a new member takes seats from the others but never causes them to exchange seats.
//
// To stay within integers, claims are compared as weight / (2 × seats + 1), by cross-multiplying.
type claims struct {
	weights []uint64
	hashes  []uint64 // hashes of the node IDs, to break ties
}

func newClaims(members []Member) *claims {
	c := &claims{}
	for _, m := range members {
		c.weights = append(c.weights, uint64(m.Weight))
		c.hashes = append(c.hashes, nameHash(m.ID))
	}
	return c
}

// weaker reports whether the claim of x to the last of its seats is weaker than the claim of y to
// one more seat.
func (c *claims) weaker(x, seatsX, y, seatsY int) bool {
	return c.weights[x]*uint64(2*seatsY+1) < c.weights[y]*uint64(2*seatsX-1)
}

// best returns the eligible member with the best claim to one more seat. At least one member must
// be eligible.
func (c *claims) best(seats []int, isEligible func(i int) bool) int {
	best := -1
	var bestWeight, bestDivisor uint64
	for i, n := range seats {
		weight := c.weights[i]
		divisor := uint64(2*n + 1)
		if best >= 0 {
			claim := weight * bestDivisor
			bestClaim := bestWeight * divisor
			if claim < bestClaim || (claim == bestClaim && c.hashes[i] < c.hashes[best]) {
				continue
			}
		}
		if isEligible(i) {
			best = i
			bestWeight = weight
			bestDivisor = divisor
		}
	}

	return best
}
