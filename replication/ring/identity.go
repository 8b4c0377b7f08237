package ring

import "fmt"

// IdentityError means that a data directory belongs to a different node or cluster than the one
// being started on it. Nothing was changed.
type IdentityError struct{ What, Have, Want string }

func (e *IdentityError) Error() string {
	return fmt.Sprintf("the data directory belongs to %s %s, not to %s", e.What, e.Have, e.Want)
}

// OwnedError means that a data directory belongs to a cluster member. Its keys are internal records
// of the cluster, not user keys.
type OwnedError struct{ Node NodeID }

func (e *OwnedError) Error() string {
	return fmt.Sprintf("the data directory belongs to node %s of a cluster", e.Node)
}
