package frontend

import (
	"bytes"
	"context"
	"slices"

	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file serves a cluster below feature level 11, in which the context of a write also covers
// the siblings that its client has not read.
//
// A client that keeps its old context and writes without reading adds a sibling with each write.
// These limits end that growth far below the number and the size at which a write is refused.
const (
	maxUnreadSiblings     = 8
	maxUnreadSiblingBytes = 256 << 10
)

// NextContext returns the causal context that a client should use for its next write of key, and
// whether its last write may have left siblings. The parameter sent is the context of that write,
// and w its result. The parameter own holds the value of a put, and is empty for a delete.
//
// If the context in w may cover siblings, a write with it would replace values that the client has
// never read. The client then keeps its old context, until the siblings reach the limits above.
func NextContext(ctx context.Context, s Store, key, sent []byte, w client.Written,
	own ...[]byte) (next []byte, mayHaveSiblings bool) {
	_, isVersion := wire.VersionOf(sent)
	hasUnread := version.HasUnread(w.Context)
	if !w.MayCoverUnread || hasUnread || isVersion || len(sent) == 0 {
		return w.Context, hasUnread
	}

	values, mayHaveSiblings := readAfterWrite(ctx, s, key, w, own)
	size := 0
	for _, value := range values {
		size += len(value)
	}
	if mayHaveSiblings && len(values) < maxUnreadSiblings && size < maxUnreadSiblingBytes {
		return sent, true
	}
	return w.Context, mayHaveSiblings
}

// readAfterWrite returns the values of a key, and whether the context of w may cover values that
// other clients have written. After an error it assumes so.
//
// The response to a write does not tell that, and only a replica that has stored the write can. The
// function therefore reads at increasing consistency levels until such a replica responds. The
// first read usually reaches one without a message, because an owner coordinates its own writes.
func readAfterWrite(ctx context.Context, s Store, key []byte, w client.Written,
	own [][]byte) (values [][]byte, mayHaveSiblings bool) {
	ctx, cancel := context.WithTimeout(ctx, 2*UnavailableTimeout)
	defer cancel()

	hasWrite := func(id ring.NodeID) bool { return slices.Contains(w.Nodes, id) }
	for _, level := range []ring.Level{ring.One, ring.Quorum, ring.All} {
		v, err := s.Get(ctx, key, client.ReadOptions{Level: level})
		switch {
		case err != nil:
			return values, true
		case bytes.Equal(v.Context, w.Context):
			return v.All, len(v.All) > 0 && !slices.EqualFunc(v.All, own, bytes.Equal)
		case len(w.Nodes) == 0 || slices.ContainsFunc(v.Nodes, hasWrite):
			// A later write that has replaced this one has replaced its siblings too.
			return v.All, len(v.All) > len(own)
		}
		values = v.All
	}

	return values, true
}
