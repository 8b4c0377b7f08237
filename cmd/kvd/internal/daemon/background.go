package daemon

import (
	"context"
	"sync"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
)

// reclaimPages implements server.Hooks.ReclaimPages.
func (d *nodeDaemon) reclaimPages(ctx context.Context, ownerKey []byte) error {
	ctx, cancel := context.WithTimeout(ctx, frontend.StoreTimeout)
	defer cancel()
	store := d.monitor.node.Load().store()
	defer store.Close()
	return hashpages.Reclaim(ctx, store, ownerKey)
}

// runBackground runs the scheduled backups and the sweeper of large hashes until ctx is canceled.
// The sweeper runs even without the Redis front end, because another member may have one.
func (n *servedNode) runBackground(ctx context.Context) {
	d := n.daemon
	sweeper := hashpages.Sweeper{Store: n.store(), Logger: d.log, Caches: n.node.Caches}
	if n.cluster == nil {
		sweeper.Node = n.node
	}
	defer sweeper.Store.Close()
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { sweeper.Run(ctx) })
	running.Go(func() { n.awaitCaches(ctx) })
	n.backups.Run(ctx, d.s.backups)
}
