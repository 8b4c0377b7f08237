package wire

import (
	"fmt"
	"strings"
)

// Holding is what one node has of a bucket. As JSON it answers a request of [KindMembers] whose
// change is a ring.Holding. The zero Holding is nothing.
type Holding struct {
	Keys      int    `json:"keys,omitempty"` // with values, at most HoldingMost of all
	Deletions int    `json:"deletions,omitempty"`
	Others    int    `json:"others,omitempty"` // of both, those that it keeps for other nodes
	Such      string `json:"such,omitempty"`   // one of the keys
	Fault     string `json:"fault,omitempty"`  // why the node cannot say it
}

// HoldingMost is how many objects a node counts at most.
const HoldingMost = 1000

// String says it for people, behind the name of the node.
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
	add(h.Others, "stored as a fallback replica for other nodes", "")
	if len(has) == 0 {
		return "has no keys"
	}
	text := "has keys: " + strings.Join(has, "; ")
	if h.Keys+h.Deletions >= HoldingMost {
		text += "; and possibly more"
	}
	return text
}
