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

	"kvd/replication/fields"
)

// Verb says what a [Change] does.
type Verb string

const (
	Join     Verb = "join"     // Node becomes a member, and gets its share when it is seen alive
	Drain    Verb = "drain"    // Node gives away all that it holds, and stays a member
	Remove   Verb = "remove"   // Node gives away all that it holds, and is forgotten
	Replace  Verb = "replace"  // By takes the place of Node, which is removed
	Set      Verb = "set"      // Weight, Zone or addresses of Node; who drains takes a share again
	Replicas Verb = "replicas" // how many copies are wanted
	Pause    Verb = "pause"    // no move takes a step
	Resume   Verb = "resume"
	Abort    Verb = "abort"   // takes back the moves that have not switched over
	Buckets  Verb = "buckets" // what becomes of concurrent writes
	Bucket   Verb = "bucket"  // the rule of one bucket
	Holding  Verb = "holding" // no change: what the node that is asked has of a bucket
	Raise    Verb = "raise"   // the cluster may keep what only members of Level can read
	Grow     Verb = "grow"    // a node by itself becomes Node, the first of a cluster
	// Configure changes cluster-wide settings.
	Configure Verb = "configure"
	// Recover has the cluster go on when most voters of its register are lost: see
	// [Topology.Recover]. With does not make it, for it is not chosen by voters.
	Recover Verb = "recover"
)

// Change is what an operator, or a node that joins, wants of a cluster. As JSON it is part of the
// protocol for clients.
type Change struct {
	Do Verb `json:"do"`
	// Basis is that of the plan that was agreed to. The change is refused if there was another one
	// since. 0: make it in any case.
	Basis uint64 `json:"basis,omitempty,string"`
	Node  NodeID `json:"node,omitempty"`
	By    NodeID `json:"by,omitempty"` // Replace; who is no member joins, as Addr to Empty say

	Addr       string  `json:"addr,omitempty"`
	ClientAddr *string `json:"client_addr,omitempty"` // as Zone; empty: that of nodes
	Zone       *string `json:"zone,omitempty"`        // nil: as it is; none for who joins
	Weight     int     `json:"weight,omitempty"`
	Disk       uint64  `json:"disk,omitempty,string"` // Join, Set by Node itself: its disk
	Empty      bool    `json:"empty,omitempty"`       // Join: there is nothing on the disk
	// Swap, for a Set, gives a member that has Addr the previous address of Node.
	Swap bool `json:"swap,omitempty"`

	Dead       bool `json:"dead,omitempty"`        // Remove, Replace: Node will not come back
	AcceptLoss bool `json:"accept_loss,omitempty"` // and what only such nodes held is lost
	Replicas   int  `json:"replicas,omitempty"`

	Buckets string `json:"buckets,omitempty"` // as Topology.Buckets
	Bucket  string `json:"bucket,omitempty"`  // Bucket: its name
	Rule    string `json:"rule,omitempty"`    // Bucket: siblings, lww or linearizable

	Settings Settings `json:"settings,omitempty"` // Configure: an empty value removes a setting

	Lost   []NodeID `json:"lost,omitempty"`   // Recover: these will not come back
	Voters []NodeID `json:"voters,omitempty"` // Recover: who votes from then on; none: chosen

	// Level is that of the features that the node can read (Join), or all members (Raise).
	Level uint64 `json:"level,omitempty"`
}

// ChangeError says why a change was refused, and what to do instead. Nothing has changed.
type ChangeError struct{ Reason string }

func (e *ChangeError) Error() string { return e.Reason }

func refusef(format string, args ...any) error {
	return &ChangeError{fmt.Sprintf(format, args...)}
}

// With returns the topology that a change makes of t; t itself if there is nothing to change. It
// fails with a [*ChangeError].
//
// There are as many copies as are wanted (Replicas) once there are the members for them. With one
// or two members there is one copy, unless two are asked for: a majority of two is both, so the
// second would only add a node that may fail.
func (t *Topology) With(c Change) (*Topology, error) {
	if err := t.checkBasis(c.Basis); err != nil {
		return nil, err
	}
	verbs := map[Verb]func(*Topology, Change) error{
		Join: (*Topology).join, Drain: (*Topology).drain, Remove: (*Topology).remove,
		Replace: (*Topology).replace, Set: (*Topology).set, Replicas: (*Topology).setReplicas,
		Pause: (*Topology).pause, Resume: (*Topology).pause, Abort: (*Topology).abort,
		Buckets: (*Topology).setRules, Bucket: (*Topology).setRule, Raise: (*Topology).raiseLevel,
		Configure: (*Topology).configure,
	}
	do := verbs[c.Do]
	if do == nil {
		// The CLI, including released versions, matches `no change "NAME"`.
		return nil, refusef("this version supports no change %q", c.Do)
	}
	next := t.next()
	err := do(next, c)
	if err == nil {
		_, err = newUnassigned(next.Epoch, next.Members, next.Replicas)
	}
	if fault := (*PlacementError)(nil); errors.As(err, &fault) {
		err = refusef("%s: %s", cmp.Or(string(fault.Member), "the cluster"), fault.Reason)
	}
	if err != nil {
		return nil, err
	}
	same := *next
	same.Epoch, same.Paused = t.Epoch, t.Paused
	if !bytes.Equal(same.AppendTo(nil), t.AppendTo(nil)) {
		return next, nil
	}
	if next.Paused == t.Paused {
		return t, nil
	}
	next.Epoch = t.Epoch // nodes need not know
	return next, nil
}

// basis stands for what changes are about: who is to hold how much. Moves do not change it.
func (t *Topology) basis() uint64 {
	b := binary.AppendUvarint(nil, uint64(t.Replicas))
	for _, m := range t.Members {
		b = fields.AppendField(b, []byte(m.ID))
		b = fields.AppendField(b, []byte(m.Zone))
		b = append(binary.AppendUvarint(b, uint64(m.Weight)), byte(m.State))
	}
	return max(xxhash.Sum64(b), 1)
}

func (t *Topology) checkBasis(basis uint64) error {
	if basis != 0 && basis != t.basis() {
		return refusef("the cluster has changed since the plan was made; review the new plan")
	}
	return nil
}

// findMember returns a member.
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

// findNotLost returns a member that was not given up.
func (t *Topology) findNotLost(id NodeID) (*Member, error) {
	m, err := t.findMember(id)
	if err == nil && m.State == Lost {
		return nil, refusef("%s was declared dead, and its replicas are being rebuilt on other "+
			"nodes", id)
	}
	return m, err
}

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
		return t.replan("", "")
	case c.Addr == "" && c.ClientAddr == nil:
		return refusef("nothing to set for %s; specify a weight, a zone or an address", c.Node)
	}
	return nil
}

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

// abort takes back what has not switched over, but for moves that restore copies of lost members.
// Who was to give its share away keeps what it still has. The next change plans for all again.
func (t *Topology) abort(Change) error {
	stays := map[NodeID]bool{}
	anyCancelled, anySwitching, anyRestoring := false, false, false
	for part := range t.Parts {
		o := &t.Parts[part]
		if o.Phase == Switching {
			anySwitching = true
		}
		hasLost := slices.ContainsFunc(o.From, t.isLost)
		anyRestoring = anyRestoring || hasLost
		if o.Phase != Planned && o.Phase != Copying || hasLost {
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
	t.Replan = t.Replan && anyRestoring
	return nil
}
