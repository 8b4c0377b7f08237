package ring

import (
	"fmt"
	"slices"
)

// validate returns the invariant that t violates, or "" if there is none. Nodes rely on these
// invariants in every topology that they decode.
func (t *Topology) validate() string {
	if t.Replicas < 1 || t.Replicas > MaxReplicas {
		return fmt.Sprintf("invalid replication factor %d", t.Replicas)
	}

	known, err := newUnassigned(t.Epoch, t.Members, t.Replicas)
	if err != nil {
		return err.Error()
	}

	for i, m := range t.Members {
		switch {
		case m.ID != known.Members[i].ID:
			return "members are not sorted by ID"
		case m.Weight == 0:
			return fmt.Sprintf("member %q has no weight", m.ID)
		case m.State > Leaving:
			return fmt.Sprintf("member %q has an unknown state", m.ID)
		}
	}

	for part := range t.Parts {
		if reason := t.Parts[part].validate(t.Epoch, known); reason != "" {
			return fmt.Sprintf("partition %d %s", part, reason)
		}
	}
	return ""
}

// validate returns the invariant that o violates, as the rest of a sentence that begins with the
// partition, or "". The Placement serves only to look up members.
func (o *Ownership) validate(epoch uint64, members *Placement) string {
	for _, list := range [][]NodeID{o.From, o.To, o.Left} {
		if len(list) > MaxReplicas {
			return fmt.Sprintf("is on %d nodes", len(list))
		}

		for i, id := range list {
			m, isKnown := members.Member(id)
			switch {
			case !isKnown:
				return fmt.Sprintf("is on %q, which is not a member", id)
			case m.State == Joining:
				return fmt.Sprintf("is on %q, which is still joining", id)
			case slices.Contains(list[:i], id):
				return fmt.Sprintf("lists %q twice", id)
			}
		}
	}

	// New owners must be Full, except in Switching, when the move can no longer be cancelled.
	for _, id := range o.To {
		if m, _ := members.Member(id); o.Phase != Switching && m.State != Full {
			return fmt.Sprintf("is moving to %q, which must not receive data", id)
		}
	}

	switch {
	case o.Since == 0 || o.Since > epoch:
		return fmt.Sprintf("was changed in epoch %d, but the topology has epoch %d", o.Since, epoch)
	case o.Phase > Switching:
		return "has an unknown phase"
	case len(o.From) == 0:
		return "has no owner"
	case (o.Phase == Rest) != (len(o.To) == 0):
		return "is moving without a target, or has a target but is not moving"
	case o.Moving() && len(o.Left) > 0:
		return "is moving again before all previous owners have deleted it"
	case slices.ContainsFunc(o.Left, func(id NodeID) bool { return slices.Contains(o.From, id) }):
		return "lists a node as both current and previous owner"
	}

	return ""
}
