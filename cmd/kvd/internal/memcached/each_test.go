package memcached

import (
	"context"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

// The stores of the tests intercept each key of a multi-key request as a single request.

func (*unreadableStore) Start(requests []*frontend.Request)    { storetest.Start(requests) }
func (*slowlyFailingStore) Start(requests []*frontend.Request) { storetest.Start(requests) }
func (*limitedStore) Start(requests []*frontend.Request)       { storetest.Start(requests) }
func (emptyStore) Start(requests []*frontend.Request)          { storetest.Start(requests) }

func (s *unreadableStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}

func (s *slowlyFailingStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}

func (s *limitedStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}
