package redis

import (
	"context"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

// The stores of the tests intercept each key of a multi-key request as a single request.

func (skewedStore) Start(requests []*frontend.Request)    { storetest.Start(requests) }
func (*expiringStore) Start(requests []*frontend.Request) { storetest.Start(requests) }
func (*hookedStore) Start(requests []*frontend.Request)   { storetest.Start(requests) }
func (faultyStore) Start(requests []*frontend.Request)    { storetest.Start(requests) }

func (s skewedStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}

func (s *hookedStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}
