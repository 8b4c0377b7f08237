package ring

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/access"
	"kvd/replication/fields"
)

// Verb is the operation of a [Change]. Holding and Convert do not change an existing topology, so
// the node that receives them handles them without [Topology.With].
type Verb string

const (
	Join     Verb = "join"     // add Node; it receives its share once it is seen alive
	Drain    Verb = "drain"    // move all data off Node, which remains a member
	Remove   Verb = "remove"   // move all data off Node, then remove it
	Replace  Verb = "replace"  // move the partitions of Node to By, then remove Node
	Set      Verb = "set"      // set weight, zone or addresses; a weight also ends draining
	Replicas Verb = "replicas" // set the replication factor
	Pause    Verb = "pause"    // pause rebalancing
	Resume   Verb = "resume"
	Abort    Verb = "abort"   // cancel the moves that have not reached Switching
	Buckets  Verb = "buckets" // replace the bucket rules
	Bucket   Verb = "bucket"  // set the rule of one bucket
	Holding  Verb = "holding" // a query: count what the receiving node stores in a bucket
	Convert  Verb = "grow"    // convert a standalone node to Node, a cluster's first member
	// Keep dismisses the open [Claim] of a former cluster. The node that receives it turns it into
	// a Configure.
	Keep Verb = "keep"
	// Configure changes cluster-wide settings.
	Configure Verb = "configure"
	// AcceptLoss lets the partitions in Topology.Losses serve the data that remains.
	AcceptLoss Verb = "accept-loss"
	// Recover forces a new topology after a majority of the voters is lost. It bypasses the voters,
	// so [Topology.Recover] applies it instead of [Topology.With].
	Recover Verb = "recover"
)

// Change is a request from an operator or a joining node to change the topology. Its JSON encoding
// is part of the client protocol.
type Change struct {
	Do Verb `json:"do"`
	// Basis is the Plan.Basis of the plan that the operator approved. The change is rejected if the
	// members or the replication factor have changed since. 0 disables the check.
	Basis uint64 `json:"basis,omitempty,string"`
	Node  NodeID `json:"node,omitempty"`
	By    NodeID `json:"by,omitempty"` // Replace: the successor; joins first if not a member

	Addr       string  `json:"addr,omitempty"`
	ClientAddr *string `json:"client_addr,omitempty"` // nil: unchanged; "": use Addr
	Zone       *string `json:"zone,omitempty"`        // nil: unchanged, or no zone in a Join
	Weight     int     `json:"weight,omitempty"`
	Disk       uint64  `json:"disk,omitempty,string"` // Join, or Set by Node: its disk ID
	Empty      bool    `json:"empty,omitempty"`       // Join: the disk holds no data
	// Swap applies to a Set. If another member is recorded at Addr, that member gets the previous
	// address of Node, so that two members can exchange addresses.
	Swap bool `json:"swap,omitempty"`

	Dead       bool `json:"dead,omitempty"`        // Remove, Replace: declare Node dead
	AcceptLoss bool `json:"accept_loss,omitempty"` // allow losing a majority of replicas
	Replicas   int  `json:"replicas,omitempty"`

	Buckets string `json:"buckets,omitempty"` // Buckets: all rules, as in Topology.Buckets
	Bucket  string `json:"bucket,omitempty"`  // Bucket: the name of the bucket
	Rule    string `json:"rule,omitempty"`    // Bucket: siblings, lww or linearizable
	// PurgeExpired applies to a Bucket. The operator vouches for the clocks, so a change to or from
	// linearizable purges expired values that would otherwise be kept in case the clocks are ahead.
	PurgeExpired bool `json:"purge_expired,omitempty"`

	Settings Settings `json:"settings,omitempty"` // Configure: an empty value removes a setting

	Lost   []NodeID `json:"lost,omitempty"`   // Recover: the members to declare dead
	Voters []NodeID `json:"voters,omitempty"` // Recover: the new voters; empty: automatic

	// Level is the highest feature level that the joining node supports (Join, Replace).
	Level uint64 `json:"level,omitempty"`

	// VersionBound is the highest version of a linearizable key that the proposing node knows of.
	// That node sets it, for a change that accepts a loss.
	VersionBound uint64 `json:"-"`

	// Caller must be an administrator among the users of the topology on which the change commits.
	// The node that receives the change sets it.
	Caller *access.Caller `json:"caller,omitempty"`
}

// ChangeError reports why a change was rejected and what the operator can do instead. The topology
// is unchanged.
type ChangeError struct{ Reason string }

func (e *ChangeError) Error() string { return e.Reason }

func refusef(format string, args ...any) error {
	return &ChangeError{fmt.Sprintf(format, args...)}
}

// With returns the topology that results from applying c to t, or t itself if c changes nothing.
// Errors have the type [*ChangeError].
//
// Partitions get Replicas replicas once there are enough members. Until then, a cluster of two
// members keeps one replica: a majority of two replicas is both of them, so the second replica
// would reduce availability. Setting Replicas to 2 overrides this.
func (t *Topology) With(c Change) (*Topology, error) {
	if err := t.checkBasis(c.Basis); err != nil {
		return nil, err
	}

	verbs := map[Verb]func(*Topology, Change) error{
		Join: (*Topology).join, Drain: (*Topology).drain, Remove: (*Topology).remove,
		Replace: (*Topology).replace, Set: (*Topology).set, Replicas: (*Topology).setReplicas,
		Pause: (*Topology).pause, Resume: (*Topology).pause, Abort: (*Topology).abort,
		Buckets: (*Topology).setRules, Bucket: (*Topology).setRule,
		Configure: (*Topology).configure, AcceptLoss: (*Topology).acceptLoss,
	}

	apply := verbs[c.Do]
	if apply == nil {
		// Released clients match `no change "NAME"`; see wire.Cause.
		return nil, refusef("this version supports no change %q", c.Do)
	}

	next := t.next()
	err := apply(next, c)
	if err == nil {
		_, err = newUnassigned(next.Epoch, next.Members, next.Replicas) // validates the members
	}
	if invalid := (*PlacementError)(nil); errors.As(err, &invalid) {
		err = refusef("%s: %s", cmp.Or(string(invalid.Member), "the cluster"), invalid.Reason)
	}
	if err != nil {
		return nil, err
	}

	// Compare the encodings to see whether anything other than Paused has changed. The epoch always
	// differs, so it is left out too. Version, which counts all changes, is not encoded.
	masked := *next
	masked.Epoch = t.Epoch
	masked.Paused = t.Paused
	if !bytes.Equal(masked.AppendTo(nil), t.AppendTo(nil)) {
		return next, nil
	}
	if next.Paused == t.Paused {
		return t, nil
	}
	next.Epoch = t.Epoch // pausing does not affect how nodes serve requests
	return next, nil
}

// basis returns a nonzero hash of the inputs of a plan: the replication factor, the losses, and the
// ID, zone, weight and state of each member. It excludes Parts, so a plan stays valid while moves
// progress.
func (t *Topology) basis() uint64 {
	b := binary.AppendUvarint(nil, uint64(t.Replicas))
	for _, m := range t.Members {
		b = fields.AppendField(b, []byte(m.ID))
		b = fields.AppendField(b, []byte(m.Zone))
		b = append(binary.AppendUvarint(b, uint64(m.Weight)), byte(m.State))
	}
	if t.Losses.Count() > 0 {
		b = t.Losses.appendTo(b)
	}
	return max(xxhash.Sum64(b), 1)
}

func (t *Topology) checkBasis(basis uint64) error {
	if basis != 0 && basis != t.basis() {
		return refusef("the cluster has changed since the plan was made; " + // wire value
			"review the new plan")
	}
	return nil
}

// findMember returns the member id, or an error that lists the members.
func (t *Topology) findMember(id NodeID) (*Member, error) {
	if at, ok := t.member(id); ok {
		return &t.Members[at], nil
	}
	var names []string
	for _, m := range t.Members {
		names = append(names, string(m.ID))
	}
	return nil, refusef("%q is not a member; the members are: %s", id, strings.Join(names, " "))
}

// findNotLost is like findMember, but also rejects a member that was declared dead.
func (t *Topology) findNotLost(id NodeID) (*Member, error) {
	m, err := t.findMember(id)
	if err == nil && m.State == Lost {
		return nil, refusef("%s was declared dead, and its replicas are being rebuilt on other "+
			"nodes", id)
	}
	return m, err
}

// set applies a [Set]. Like the functions for the other verbs, it modifies t, which is the copy
// that With has made.
func (t *Topology) set(c Change) error {
	m, err := t.findNotLost(c.Node)
	if err != nil {
		return err
	}
	if err := t.relocate(m, c); err != nil {
		return err
	}

	if c.Zone != nil {
		m.Zone = *c.Zone
	}

	if c.Weight != 0 {
		m.Weight = c.Weight
		if m.State == Draining || m.State == Leaving {
			m.State = Full
		}
	}

	switch {
	case c.Zone != nil || c.Weight != 0:
		return t.replan("", "") // no member is being replaced
	case c.Addr == "" && c.ClientAddr == nil:
		return refusef("nothing to set for %s; specify a weight, a zone or an address", c.Node)
	}
	return nil
}

// setReplicas applies a [Replicas] change. Only members in the state [Full] receive partitions, so
// only they count.
func (t *Topology) setReplicas(c Change) error {
	full := 0
	for _, m := range t.Members {
		if m.State == Full {
			full++
		}
	}
	switch {
	case c.Replicas < 1 || c.Replicas > MaxReplicas:
		return refusef("invalid replication factor %d: must be 1 to %d", c.Replicas, MaxReplicas)
	case c.Replicas > full && c.Replicas != t.Replicas:
		return refusef("a replication factor of %d needs that many members that store data, but "+
			"there are %d; add nodes first", c.Replicas, full)
	}
	t.Replicas = c.Replicas
	return t.replan("", "")
}

func (t *Topology) pause(c Change) error {
	t.Paused = c.Do == Pause
	return nil
}

// abort cancels the moves that have not reached the [Phase] Switching, in which reads already use
// the new owners. It keeps the moves that restore the replicas of dead members. A draining or
// leaving member whose move is cancelled becomes Full again, and keeps the partitions that it still
// has. The next change that replans rebalances the whole cluster.
func (t *Topology) abort(Change) error {
	stays := map[NodeID]bool{}
	anyCancelled := false
	anySwitching := false
	anyRestoring := false
	for part := range t.Parts {
		o := &t.Parts[part]
		if o.Phase == Switching {
			anySwitching = true
		}

		hasLost := slices.ContainsFunc(o.From, t.isLost)
		anyRestoring = anyRestoring || hasLost
		if (o.Phase != Planned && o.Phase != Copying) || hasLost {
			continue
		}

		for _, id := range o.From {
			stays[id] = true
		}
		anyCancelled = true
		t.cancelMove(o)
	}

	switch {
	case !anyCancelled && anySwitching:
		return refusef("the partition moves in progress are almost complete and can no longer be " +
			"aborted")
	case !anyCancelled:
		return refusef("nothing to abort: no partition move is planned or in progress")
	}

	for i := range t.Members {
		if m := &t.Members[i]; stays[m.ID] && m.State != Lost {
			m.State = Full
		}
	}
	// A pending replan would plan the cancelled moves again. It is kept only if replicas of dead
	// members still have to be rebuilt.
	t.Replan = t.Replan && anyRestoring
	return nil
}
