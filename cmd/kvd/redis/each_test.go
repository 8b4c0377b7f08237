package redis

import (
	"context"

	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

// The stores of the tests intercept each key of a multi-key request as a single request.

func (s skewedStore) GetEach(ctx context.Context, keys [][]byte, o client.ReadOptions,
	result func(int, client.Values, error)) {
	storetest.GetEach(ctx, keys, o, result, s.Get)
}

func (s *expiringStore) GetEach(ctx context.Context, keys [][]byte, o client.ReadOptions,
	result func(int, client.Values, error)) {
	storetest.GetEach(ctx, keys, o, result, s.Get)
}

func (s *hookedStore) GetEach(ctx context.Context, keys [][]byte, o client.ReadOptions,
	result func(int, client.Values, error)) {
	storetest.GetEach(ctx, keys, o, result, s.Get)
}

func (s faultyStore) GetEach(ctx context.Context, keys [][]byte, o client.ReadOptions,
	result func(int, client.Values, error)) {
	storetest.GetEach(ctx, keys, o, result, s.Get)
}

func (s skewedStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}

func (s *hookedStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}
