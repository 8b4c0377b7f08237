package node

import (
	"context"
	"time"

	"kvd/replication/internal/feed"
	"kvd/replication/internal/member/replica"
	"kvd/replication/wire"
)

// This file passes the requests of watchers to the store of a standalone node. A waiting request
// must not delay a shutdown, so it ends when the node drains.
//
// A watcher is a client that follows the change feed. It reads the journal, which is the stored log
// of changes, with a KindJournal, and waits for new entries with a KindAwait.

// serveFeed serves a KindJournal or a KindAwait on a standalone node.
func (n *Node) serveFeed(ctx context.Context, op *wire.Op, dst []byte) ([]byte, error) {
	if op.Kind == wire.KindJournal {
		read := func() ([]byte, error) {
			return n.store.AppendJournalResponse(dst, op.Key, op.Value)
		}
		if r, err := feed.DecodeRequest(op.Value); err == nil && !r.Scanning.IsEmpty() {
			return n.inPageSlot(ctx, dst, read)
		}
		return read()
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(n.drained, cancel)()
	return append(dst, byte(wire.StatusOK)), n.store.AwaitJournal(ctx, op.Key, op.Value)
}

// trimJournal trims the journal of a standalone node until ctx is done.
func (n *Node) trimJournal(ctx context.Context) {
	for pause := replica.FirstTrimAfter; ; pause = replica.TrimInterval {
		select {
		case <-ctx.Done():
			return
		case <-time.After(pause):
			_ = n.store.TrimJournal() // the next call repeats what has failed
		}
	}
}
