package wire

import (
	"fmt"
	"strings"
)

// Holding counts the keys that one node has in a bucket. It is the JSON response to a [KindMembers]
// request whose change is a ring.Holding. The zero Holding means that the bucket is empty.
type Holding struct {
	Keys      int    `json:"keys,omitempty"`      // keys with a value; see MaxHoldingCount
	Deletions int    `json:"deletions,omitempty"` // deleted or expired keys
	Expired   int    `json:"expired,omitempty"`   // expired keys that must not be purged yet
	Others    int    `json:"others,omitempty"`    // keys with a value, held as a fallback replica
	Such      string `json:"such,omitempty"`      // one of the keys
	Fault     string `json:"fault,omitempty"`     // why the node cannot count
}

// MaxHoldingCount is the number of objects at which a node stops counting.
const MaxHoldingCount = 1000

// ExpiredKeysStay explains why expired keys prevent a change of their bucket's rule.
const ExpiredKeysStay = "the clock may be ahead, so expired values are kept for ten minutes " +
	"after a start and for a day after a jump of the clock; " +
	"if the clock is right, run kvd bucket set with --purge-expired"

// String returns a description that is meant to follow the name of the node.
func (h Holding) String() string {
	if h.Fault != "" {
		return "cannot count its keys: " + h.Fault
	}

	var has []string
	add := func(n int, what, such string) {
		if n > 0 {
			has = append(has, fmt.Sprintf("%d %s%s", n, what, such))
		}
	}

	add(h.Keys, "with a value", fmt.Sprintf(", such as %q", h.Such))
	add(h.Deletions, "deleted", " (tombstones are purged a few minutes after all replicas have "+
		"received them)")
	add(h.Expired, "expired", " ("+ExpiredKeysStay+")")
	add(h.Others, "stored as a fallback replica for other nodes", "")
	if len(has) == 0 {
		return "has no keys"
	}

	text := "has keys: " + strings.Join(has, "; ")
	if h.Keys+h.Deletions+h.Expired >= MaxHoldingCount {
		text += "; and possibly more"
	}
	return text
}
