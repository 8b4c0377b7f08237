package frontend

import (
	"bytes"
	"context"
	"slices"

	"kvd/replication/client"
	"kvd/replication/ring"
)

// MayHaveLeftSiblings reports whether the context that a write has returned may cover values of
// other clients. own holds the value of a put, and is empty for a delete.
//
// The response to a write does not say so, and only a replica that has the write can. The first
// read usually reaches one without a message, because an owner coordinates its own writes.
func MayHaveLeftSiblings(ctx context.Context, s Store, key []byte, w client.Written,
	own ...[]byte) bool {
	ctx, cancel := context.WithTimeout(ctx, 2*UnavailableTimeout)
	defer cancel()
	hasWrite := func(id ring.NodeID) bool { return slices.Contains(w.Nodes, id) }
	for _, level := range []ring.Level{ring.One, ring.Quorum, ring.All} {
		v, err := s.Get(ctx, key, client.ReadOptions{Level: level})
		switch {
		case err != nil:
			return true
		case bytes.Equal(v.Context, w.Context):
			return len(v.All) > 0 && !slices.EqualFunc(v.All, own, bytes.Equal)
		case len(w.Nodes) == 0 || slices.ContainsFunc(v.Nodes, hasWrite):
			// A later write that has replaced this one has replaced its siblings too.
			return len(v.All) > len(own)
		}
	}
	return true
}
