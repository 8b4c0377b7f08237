package sim

import (
	"fmt"
	"slices"

	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
)

// This file extends the Checker to changes of expiry, which add no write. A stored value must have
// the expiry time of its write or of such a change, and no acknowledged change may be lost.

// expiryChange is the change of the expiry time of one value.
type expiryChange struct {
	value *issuedWrite
	stamp version.Stamp
}

// recordExpiryChange records the values whose expiry time w has changed.
func (k *Checker) recordExpiryChange(n *Node, w *replica.Work) {
	var changes []expiryChange
	for _, sib := range w.Result.Object.Siblings {
		x := k.byDot[fmt.Sprint(string(w.Key), sib.Dot)]
		isChanged := w.Seen.Covers(sib.Dot) && sib.ExpiryChanged != 0 && sib.Expires == w.Expires
		if x == nil || !isChanged {
			continue
		}
		if x.changedExpiry == nil {
			x.changedExpiry = map[version.Stamp][]uint64{}
		}
		x.changedExpiry[sib.ExpiryChanged] = append(x.changedExpiry[sib.ExpiryChanged], sib.Expires)
		changes = append(changes, expiryChange{x, sib.ExpiryChanged})
	}
	if token, ok := k.requestOf(n, w.ID); ok {
		k.retimed[token] = changes
	}
}

// acknowledgedExpiry records that the change of expiry with the given token has succeeded.
func (k *Checker) acknowledgedExpiry(token uint64) {
	for _, c := range k.retimed[token] {
		c.value.ackedExpiry = max(c.value.ackedExpiry, c.stamp)
	}
}

// mayExpireAs reports whether sib, the final form of x, has a valid expiry time.
func (x *issuedWrite) mayExpireAs(sib *version.Sibling) bool {
	if sib.ExpiryChanged == 0 {
		return x.ackedExpiry == 0 && sib.Expires == x.expires
	}
	return sib.ExpiryChanged >= x.ackedExpiry &&
		slices.Contains(x.changedExpiry[sib.ExpiryChanged], sib.Expires)
}

// expiryTimes returns the times at which x may expire, except those from changes before since.
func (x *issuedWrite) expiryTimes(since version.Stamp) (times []uint64) {
	if since == 0 {
		times = append(times, x.expires)
	}
	for stamp, changed := range x.changedExpiry {
		if stamp >= since {
			times = append(times, changed...)
		}
	}
	return times
}

func (x *issuedWrite) mayHaveExpired(s *Cluster) bool {
	return slices.ContainsFunc(x.expiryTimes(x.ackedExpiry), s.hasPassed)
}

// hasExpiredBy reports whether no read may return x at a time, whichever change it finds.
func (x *issuedWrite) hasExpiredBy(now uint64) bool {
	isAhead := func(at uint64) bool { return at == 0 || at > now }
	return !slices.ContainsFunc(x.expiryTimes(0), isAhead)
}
