package daemon

import (
	"context"
	"sync"

	"kvd/cmd/kvd/internal/hashpages"
)

// runBackground runs the scheduled backups, the evictor and the sweeper of large hashes until ctx
// is canceled. The sweeper runs even without the Redis front end, because another member may have
// one.
func (n *servedNode) runBackground(ctx context.Context) {
	d := n.daemon
	sweeper := hashpages.Sweeper{Store: n.store(), Logger: d.log}
	if n.cluster == nil {
		sweeper.Node = n.node
	}
	defer sweeper.Store.Close()
	var running sync.WaitGroup
	defer running.Wait()
	running.Go(func() { sweeper.Run(ctx) })
	running.Go(func() { n.evictor.Run(ctx, sweeper.Store) })
	running.Go(func() { n.awaitCaches(ctx) })
	n.backups.Run(ctx, d.s.backups)
}
