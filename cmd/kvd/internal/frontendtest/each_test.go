package frontendtest

import (
	"context"

	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
)

// The stores of the tests intercept each key of a multi-key request as a single request.

func (s *faultyStore) PutEach(ctx context.Context, writes []client.Write,
	result func(int, client.Written, error)) {
	storetest.PutEach(ctx, writes, result, s.Put)
}
