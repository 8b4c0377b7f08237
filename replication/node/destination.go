package node

import (
	"encoding/json"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// allowDestination applies Options.AllowDestination.
func (n *Node) allowDestination(where string) error {
	if n.options.AllowDestination == nil {
		return nil
	}
	return n.options.AllowDestination(where)
}

// AllowBackupSetting refuses a request that sets the cluster-wide backup location to one that this
// node would not use. It gives the operator an early error. Members can have different rules, so
// each of them must still check the location before using it.
func (n *Node) AllowBackupSetting(req []byte) error {
	if wire.Kind(req[0]) != wire.KindMembers || n.options.AllowDestination == nil {
		return nil
	}
	var change ring.Change
	if op, err := wire.DecodeOp(req); err != nil || json.Unmarshal(op.Change, &change) != nil {
		return nil // there is no change, or the core reports that it is malformed
	}
	// An operator can set the location directly, or a node can publish it from its own flags.
	for _, name := range []string{ring.BackupURL, ring.FromFlags + ring.BackupURL} {
		if url := change.Settings[name]; url != "" && url != "off" {
			if err := n.allowDestination(url); err != nil {
				return err
			}
		}
	}
	return nil
}
