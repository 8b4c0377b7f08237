package replica

import (
	"encoding/json"
	"errors"
	"maps"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A feature level is a version number for the features and formats that a release supports; see
// ring.Features. The level of a cluster may rise only to what all of its members support, including
// those that are down.

// peerLevelsKey holds a JSON object from node IDs to feature levels. Older versions ignore it,
// whereas a new field of the topology would prevent a downgrade.
var peerLevelsKey = []byte{MetaPrefix, 'e'}

// PeerLevels records the feature level that each peer last reported to support, so that it is known
// while the peer is down, also after a restart of this node.
type PeerLevels struct {
	of      atomic.Pointer[map[ring.NodeID]uint64] // copied on write
	storing sync.Mutex
}

// PeerLevels returns the recorded feature levels of the peers.
func (r *Replica) PeerLevels() *PeerLevels { return &r.peerLevels }

// Of returns the recorded level of a peer, or 0. It is safe for concurrent use.
func (p *PeerLevels) Of(id ring.NodeID) uint64 { return (*p.of.Load())[id] }

// Set records a level in memory, or forgets the peer if level is 0. It reports whether Run has to
// persist the change. Calls must not be concurrent; only the control shard of the event loop makes
// them (see package core).
func (p *PeerLevels) Set(id ring.NodeID, level uint64) (hasChanged bool) {
	if p.Of(id) == level {
		return false
	}
	next := map[ring.NodeID]uint64{}
	maps.Copy(next, *p.of.Load())
	next[id] = level
	if level == 0 {
		delete(next, id)
	}
	p.of.Store(&next)
	return true
}

// Run implements Operation by storing the levels. It reads them when it runs, so two reordered
// operations both store the latest ones. It syncs, because if a crash lost the low level of a peer,
// the level of the cluster could rise beyond it while that peer is down.
func (p *PeerLevels) Run(s Store) error {
	p.storing.Lock()
	defer p.storing.Unlock()
	levels, err := json.Marshal(p.of.Load())
	if err != nil {
		return err
	}
	var b lsm.Batch
	b.Put(peerLevelsKey, levels)
	return ApplySynced(s, &b)
}

func (p *PeerLevels) load(s Store) error {
	levels := new(map[ring.NodeID]uint64)
	p.of.Store(levels)
	b, err := s.Get(nil, peerLevelsKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return nil
	}
	if err != nil {
		return err
	}
	return json.Unmarshal(b, levels)
}
