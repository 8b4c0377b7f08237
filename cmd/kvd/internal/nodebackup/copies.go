package nodebackup

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm/backup"
	"kvd/replication/ring"
)

// A node tells from its own parts at a location whether it is a copy; see backup.Owner. A member
// that has joined since the copy was made, or has lost its disk, has no such parts. The other
// members therefore record what they find in the cluster-wide setting ring.BackupCopy.

// peerVerdictWait is how long a member without parts gives its peers to record that they are
// copies.
const peerVerdictWait = 2 * time.Second

// checkOwner is backup.Owner.Check for the node and its cluster. all are the backups at url. A
// member without parts there first waits for the given time.
func (b *Manager) checkOwner(ctx context.Context, url string, all []backup.Backup,
	wait time.Duration) error {
	owner, err := b.owner()
	if err == nil {
		err = owner.Check(all)
	}
	if b.cluster == nil {
		return err
	}
	if errors.Is(err, backup.ErrCopy) {
		b.recordCopy(ctx, canonical(url))
	}
	if err != nil || len(all) == 0 || owner.IsListed(all) {
		return err
	}

	cli.Sleep(ctx, wait)
	if b.cluster.Settings()[ring.BackupCopy] == canonical(url) {
		return fmt.Errorf("%w, as the other members have found", backup.ErrCopy)
	}
	return nil
}

// recordCopy sets ring.BackupCopy. A failure does not fail the backup, because a restored cluster
// can change no setting until it is recovered. The next backup or listing tries again.
func (b *Manager) recordCopy(ctx context.Context, url string) {
	if b.cluster.Settings()[ring.BackupCopy] == url || b.cluster.Ring().Restored {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, configureTimeout)
	defer cancel()
	if err := b.cluster.Configure(ctx, ring.Settings{ring.BackupCopy: url}); err != nil {
		b.log.Info("cannot record yet whether the cluster is a copy", "reason", err)
	}
}

// forgetCopy removes the record after the cluster has taken url over.
func (b *Manager) forgetCopy(ctx context.Context, url string) {
	if b.cluster != nil && b.cluster.Settings()[ring.BackupCopy] == canonical(url) {
		b.recordCopy(ctx, "")
	}
}

func (b *Manager) owner() (backup.Owner, error) {
	from := b.source()
	return from.Owner(b.id)
}
