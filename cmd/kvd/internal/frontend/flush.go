package frontend

import (
	"context"
	"errors"
	"slices"

	"kvd/replication/client"
)

// FlushByFloors tries to delete the keys of a database, or of all databases, without a write for
// each key. Each partition instead records a floor for the key prefix, which hides the values that
// were written before it; see cluster.Cluster.FlushKeys. It needs a cluster, and is faster than
// single deletes if there is at least about one key for each partition.
//
// The caller must then delete the keys that remain, which may be all of them. An error means that
// the flush may still take effect, so the caller must not report success.
func (o *Options) FlushByFloors(ctx context.Context, db Database, allDatabases bool) error {
	prefix := o.Prefix()
	var except []byte
	switch {
	case allDatabases: // the whole bucket
	case db.IsOnePartition(): // a floor would not change the guard, as deletes must; see GuardOf
		return nil
	case db == 0:
		except = slices.Concat(prefix, []byte(commonPrefix))
	default:
		prefix = slices.Concat(prefix, databasePrefixes[db])
	}
	// After any other error the flush has no further effect, so the caller's deletes suffice.
	if err := o.Cluster.FlushKeys(ctx, prefix, except); errors.Is(err, client.ErrInDoubt) {
		return err
	}
	return nil
}
