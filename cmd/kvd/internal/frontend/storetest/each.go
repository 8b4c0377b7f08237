package storetest

import (
	"context"
	"sync"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/localtxn"
)

// Start implements frontend.Store.Start by refusing all requests, which are then repeated with Get
// and Put. It is for a test's store that intercepts those.
func Start(requests []*frontend.Request) {
	for _, r := range requests {
		r.Done(localtxn.Held{}, client.ErrOverloaded)
	}
}

// PutEach implements client.ClusterClient.PutEach with concurrent calls of put. It is for a test's
// store that intercepts single requests.
func PutEach(ctx context.Context, writes []client.Write, result func(int, client.Written, error),
	put func(context.Context, []byte, []byte, client.WriteOptions) (client.Written, error)) {
	var running sync.WaitGroup
	for i, w := range writes {
		running.Go(func() {
			written, err := put(ctx, w.Key, w.Value, w.Options)
			result(i, written, err)
		})
	}
	running.Wait()
}
