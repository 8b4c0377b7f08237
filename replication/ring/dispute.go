package ring

import (
	"fmt"
	"slices"
	"strings"
)

// The settings that hold a [Dispute]. Members set them.
const (
	ClaimedBy = "claimed-by" // the fields of the Claim, separated by spaces
	KeptOver  = "kept-over"  // the dismissed clusters, separated by spaces
)

// maxDismissed keeps KeptOver within the size of a setting.
const maxDismissed = 60

// Claim says that a former cluster counts a member of this one as its own.
type Claim struct {
	Cluster string `json:"cluster,omitempty"` // the ID of the former cluster, in hexadecimal
	By      NodeID `json:"by,omitempty"`      // its member that has called
	Addr    string `json:"addr,omitempty"`    // the address of that member
	Node    NodeID `json:"node,omitempty"`    // the node that it has called
}

func (c Claim) String() string {
	return fmt.Sprintf("%s at %s belongs to the former cluster %s, which has %s as a member", c.By,
		c.Addr, c.Cluster, c.Node)
}

// Dispute is what a node or a cluster knows about former clusters that claim its members. A cluster
// serves no client while a claim is open.
type Dispute struct {
	Claim     Claim    `json:"claim,omitzero"`
	Dismissed []string `json:"dismissed,omitempty"` // the clusters that an operator has given up
}

// Dismisses reports whether an operator has kept this cluster in spite of the one with that ID.
func (d Dispute) Dismisses(cluster string) bool { return slices.Contains(d.Dismissed, cluster) }

// IsOpen reports whether there is a claim on which no operator has decided.
func (d Dispute) IsOpen() bool { return d.Claim.Cluster != "" && !d.Dismisses(d.Claim.Cluster) }

// Merge returns d with the dismissals of other, and with its claim unless that of d is still open.
func (d Dispute) Merge(other Dispute) Dispute {
	all := slices.Concat(d.Dismissed, other.Dismissed)
	slices.Sort(all)
	all = slices.Compact(all)
	d.Dismissed = all[:min(len(all), maxDismissed)]
	other.Dismissed = d.Dismissed
	if !d.IsOpen() && other.IsOpen() {
		d.Claim = other.Claim
	}
	return d
}

// ChangesFrom returns the settings that turn published into d.
func (d Dispute) ChangesFrom(published Dispute) Settings {
	changes := Settings{}
	if c := d.Claim; c != published.Claim {
		changes[ClaimedBy] = fmt.Sprintf("%s %s %s %s", c.Cluster, c.By, c.Addr, c.Node)
	}
	if !slices.Equal(d.Dismissed, published.Dismissed) {
		changes[KeptOver] = strings.Join(d.Dismissed, " ")
	}
	return changes
}

// Dispute returns what the members have published.
func (s Settings) Dispute() Dispute {
	d := Dispute{Dismissed: strings.Fields(s[KeptOver])}
	if f := strings.Fields(s[ClaimedBy]); len(f) == 4 {
		d.Claim = Claim{Cluster: f[0], By: NodeID(f[1]), Addr: f[2], Node: NodeID(f[3])}
	}
	return d
}
