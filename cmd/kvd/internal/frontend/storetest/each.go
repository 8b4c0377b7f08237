package storetest

import (
	"context"
	"sync"

	"kvd/replication/client"
)

// GetEach implements client.ClusterClient.GetEach with concurrent calls of get. It is for a test's
// store that intercepts single requests.
func GetEach(ctx context.Context, keys [][]byte, o client.ReadOptions,
	result func(int, client.Values, error),
	get func(context.Context, []byte, client.ReadOptions) (client.Values, error)) {
	var running sync.WaitGroup
	for i, key := range keys {
		running.Go(func() {
			v, err := get(ctx, key, o)
			result(i, v, err)
		})
	}
	running.Wait()
}

// PutEach is like GetEach for writes.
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
