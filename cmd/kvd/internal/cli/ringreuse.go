package cli

import (
	"context"
	"encoding/json"
	"sync/atomic"
	"time"

	"kvd/netquic"
	"kvd/replication/wire"
)

// maxRingAge is short, because a client estimates the node's clock from the ring.
const maxRingAge = 20 * time.Millisecond

// ringReuser responds to the first request for the ring with the one that Connect has just fetched,
// which saves each command a round trip.
type ringReuser struct {
	*netquic.Client
	ring      wire.Ring
	fetchedAt time.Time
	isUsed    atomic.Bool
}

func (c *ringReuser) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	wasUsed := c.isUsed.Swap(true)
	if wasUsed || wire.Kind(req[0]) != wire.KindRing || time.Since(c.fetchedAt) > maxRingAge {
		return c.Client.Call(ctx, req, dst)
	}
	body, err := json.Marshal(c.ring)
	return append(append(dst, byte(wire.StatusOK)), body...), err
}
