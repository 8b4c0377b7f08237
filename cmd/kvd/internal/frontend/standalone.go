package frontend

import (
	"context"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/localtxn"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// standaloneStore is the Store of a standalone node.
type standaloneStore struct {
	*client.ClusterClient
	node *node.Node
}

// Standalone returns the Store of a standalone node.
func Standalone(n *node.Node) Store {
	// The client calls the node in-process, whatever the address, so "here" is only a placeholder.
	here := func(string) (client.Caller, error) { return nodeCaller{n}, nil }
	return standaloneStore{client.NewClusterClient([]string{"here"}, here, nil), n}
}

func (a standaloneStore) Now() time.Time { return a.node.Now() }

// Guess declines, because a standalone node has no round trip to save.
func (standaloneStore) Guess([]byte, *budget.Lease) (h localtxn.Held, ok bool) { return h, false }

// nodeCaller sends requests to a node in the same process.
type nodeCaller struct{ node *node.Node }

func (c nodeCaller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	return c.node.Call(ctx, req, dst)
}

func (nodeCaller) Close() error { return nil }

func (standaloneStore) ReadVectors(all []*cluster.Vector) {
	for _, v := range all {
		v.Done(client.ErrNoCluster)
	}
}

// Start serves the reads of data in memory at once, and refuses the other reads. The writes share
// one request, and thus one sync.
func (a standaloneStore) Start(requests []*Request) {
	var req, resp []byte
	var puts []*Request
	for _, r := range requests {
		if r.Op.Kind == wire.KindWrite {
			puts = append(puts, r)
			continue
		}
		var isDone bool
		req = r.Op.AppendTo(req[:0])
		resp, isDone = a.node.TryCall(req, resp[:0])
		if isDone {
			r.receive(resp)
		} else {
			// The read cannot be served at once. This error tells the caller to use Get; see
			// Store.Start.
			r.Done(localtxn.Held{}, client.ErrOverloaded)
		}
	}

	if len(puts) > 0 {
		go a.put(puts)
	}
}

// put executes writes whose deadlines are about the same, because they were queued together.
func (a standaloneStore) put(puts []*Request) {
	ctx, cancel := context.WithDeadline(context.Background(), puts[0].Deadline)
	defer cancel()
	writes := make([]client.Write, len(puts))
	for i, r := range puts {
		w := &writes[i]
		w.Key, w.Value = r.Op.Key, r.Op.Value
		w.Options.TTL = time.Duration(r.Op.TTL) * time.Millisecond
		if r.Op.Expires > 0 {
			w.Options.Expires = time.UnixMilli(int64(r.Op.Expires))
		}
	}
	a.PutEach(ctx, writes, func(i int, w client.Written, err error) {
		puts[i].Done(localtxn.Held{Version: w.Version}, err)
	})
}

// Ring always reports that there is no cluster. It sends no request, so it also works while the
// node refuses requests.
func (standaloneStore) Ring(context.Context) (wire.Ring, error) {
	return wire.Ring{}, client.ErrNoCluster
}

// PutAll overrides the method of the cluster client in order to write all pairs atomically.
func (a standaloneStore) PutAll(ctx context.Context, pairs []client.Pair, o client.WriteOptions,
	done func(i int)) error {
	err := a.node.PutAll(ctx, pairs, o)
	for i := range pairs {
		if err == nil && done != nil {
			done(i)
		}
	}
	return err
}
