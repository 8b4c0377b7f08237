package standalone

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// nodeName takes the place of a node ID, which a standalone node does not have.
const nodeName ring.NodeID = "standalone"

// Members describes the node as the only member, with one partition that holds all keys. It omits
// the address, which the client fills in. With withBound, it also reports an upper bound on all
// versions that the node has assigned.
func (s *Store) Members(withBound bool) (wire.ClusterMembers, error) {
	self := wire.MemberState{ID: nodeName, Weight: 1, State: "full", Alive: "alive", Partitions: 1,
		Bytes: s.diskBytes(), DiskFull: s.db.Disk().IsFull}
	if withBound && s.versions.err == nil {
		// The bound is the last version of the current round; see versions.go.
		self.VersionBound = uint64(cas.EndOf(cas.At(s.versions.begun.Load()).Round()))
	}
	if s.IsConverting() {
		self.State = "converting"
	}
	rules, err := s.Rules()
	return wire.ClusterMembers{Replicas: 1, Level: s.level, Members: []wire.MemberState{self},
		Buckets: rules.String(), Settings: s.Settings(), Standalone: true,
		LegacyLayout: !s.isObjects}, err
}

// Explain describes the stored values of a key, and what a read at now, in Unix milliseconds,
// returns. A standalone node stores neither vector clocks nor the times of writes.
func (s *Store) Explain(ctx context.Context, key []byte, now int64) (wire.Explanation, error) {
	o, err := s.Read(ctx, key)
	if err == nil && s.IsVersioned(key) {
		_, err = s.Get(nil, key) // a version must be durable before it is reported
	}
	if err != nil && !errors.Is(err, lsm.ErrNotFound) {
		return wire.Explanation{}, err
	}

	policy := s.policy(key)
	winner := s.Resolve(key, o)
	live := winner.ValuesAt(now)
	has := wire.ReplicaHas{Node: nodeName, Owner: true, State: "alive", Response: "object"}
	for _, v := range o.Siblings {
		item := wire.ExplainedItem{Bytes: len(v.Value)}
		if policy == version.Linearizable {
			item.Version = max(uint64(v.Stamp), uint64(firstVersion))
		}
		if v.Expires > 0 {
			item.Expires = time.UnixMilli(int64(v.Expires)).UTC().Format(time.RFC3339Nano)
		}
		has.Siblings = append(has.Siblings, item)
	}

	why := "a read returns the most recent value"
	switch {
	case len(o.Siblings) == 0:
		has.Response = "nothing"
		why = "the node does not have the key"
	case len(live) == 0:
		why = "the value has expired"
	case len(live) > 1:
		why = fmt.Sprintf("%d writes were concurrent: all are kept as siblings until a write "+
			"replaces them", len(live))
	}

	x := wire.Explanation{Key: string(key), Partition: wire.AllKeys, Bucket: policy.String(),
		Owners: []ring.NodeID{nodeName}, Replicas: []wire.ReplicaHas{has},
		Winner: has.Siblings[:len(winner.Siblings)], WinnerWhy: why,
		HintsPending: map[ring.NodeID]int{}, Responder: nodeName, Standalone: true}
	if policy != version.Linearizable {
		x.Context = base64.RawURLEncoding.EncodeToString(s.AppendCausalContext(nil, key, live))
	}
	return x, nil
}
