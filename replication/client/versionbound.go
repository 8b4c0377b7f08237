package client

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

var errNoVersionBound = errors.New("too few members have reported their key versions; they are " +
	"unreachable or are catching up")

// VersionBound returns a number that is at least every version that a linearizable key had before
// the call, even if the key has been deleted. With an error, the number covers only the members
// that have responded.
func (c *ClusterClient) VersionBound(ctx context.Context) (bound uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()

	r, err := c.currentRing(ctx, time.Now().Add(c.Timeout))
	if err != nil {
		return 0, err
	}

	addrs := c.addresses()
	responses := make(chan wire.ClusterMembers, len(addrs))
	for _, addr := range addrs {
		go func() { responses <- c.membersAt(ctx, addr) }()
	}

	// Each member reports a bound on the versions that it has accepted. A version was accepted by a
	// majority of its partition's owners, so the reports suffice once they include a node of every
	// such majority.
	reported := map[ring.NodeID]bool{}
	for range addrs {
		m := <-responses
		for _, member := range m.Members {
			if member.VersionBound > 0 {
				reported[member.ID] = true
				bound = max(bound, member.VersionBound)
			}
		}
		hasStandaloneBound := m.Standalone && bound > 0
		if hasStandaloneBound || (!r.IsStandalone && meetsEveryMajority(r, reported)) {
			return bound, nil
		}
	}

	return bound, errNoVersionBound
}

// membersAt returns the members as the node at addr sees them, or none if it does not respond.
func (c *ClusterClient) membersAt(ctx context.Context, addr string) (m wire.ClusterMembers) {
	deadline, _ := ctx.Deadline()
	op := wire.Op{Kind: wire.KindMembers, OnlyPlan: true}
	body, err := c.callNode(ctx, deadline, addr, &op)
	if err != nil || json.Unmarshal(body, &m) != nil {
		return wire.ClusterMembers{}
	}
	c.markStaleBefore(m.Epoch)
	return m
}

// meetsEveryMajority reports whether each majority of a partition's owners includes one of the
// given nodes. That is so if the other owners are never a majority by themselves.
func meetsEveryMajority(r *wire.Ring, nodes map[ring.NodeID]bool) bool {
	return !slices.ContainsFunc(r.Owners, func(owners []int) bool {
		others := 0
		for _, i := range owners {
			if !nodes[r.Members[i].ID] {
				others++
			}
		}
		return others > len(owners)/2
	})
}
