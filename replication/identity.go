package replication

import "errors"

// Checkpoint writes a checkpoint of the database to dir; see [lsm.DB.Checkpoint]. The copy records
// its owner, as [ClaimAlone] requires.
func (n *Node) Checkpoint(dir string) error {
	if n.cluster == nil {
		err := ClaimAlone(n.db)
		if _, isOwned := errors.AsType[*OwnedError](err); err != nil && !isOwned {
			return err
		}
	}
	return n.db.Checkpoint(dir)
}
