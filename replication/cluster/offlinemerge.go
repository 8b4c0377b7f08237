package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/offlinemerge"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Stored is the user data in databases that no node serves, such as those of a backup: that of one
// standalone node, or the merged data of a cluster's members. The values of a key are those that a
// read would return, the most recently written first. It is not safe for concurrent use.
//
// If a member's database is missing, the writes that it acknowledged are included if any other
// member has them. So are the writes of transactions that are only in a commit record.
type Stored struct {
	snapshot *standalone.Snapshot // nil for a cluster

	members []*offlinemerge.Source
	place   *ring.Placement // of the latest topology; nil if no member has one
	rules   ring.Rules
	now     int64
}

// OpenStored returns the data in dbs, which must not be empty. Close it before the databases.
func OpenStored(dbs ...*lsm.DB) (*Stored, error) { return OpenStoredAt(time.Now(), dbs...) }

// OpenStoredAt is like OpenStored, but judges expiry by now, such as the time of a backup.
func OpenStoredAt(now time.Time, dbs ...*lsm.DB) (*Stored, error) {
	s := &Stored{now: now.UnixMilli()}
	latest := uint64(0) // the version of the latest topology
	for _, db := range dbs {
		_, isMember := errors.AsType[*ring.OwnedError](node.CheckUnowned(db))
		if !isMember && len(dbs) > 1 {
			return nil, errors.New("the data of a standalone node cannot be merged with other data")
		}
		if !isMember {
			store := standalone.Open(db, standalone.Options{})
			return &Stored{snapshot: store.SnapshotAt(s.now)}, nil
		}

		self, topology, err := StoredCluster(db)
		member := &offlinemerge.Source{Store: replica.EngineStore{DB: db}, Self: self}
		if err == nil && topology != nil {
			member.Place, err = topology.Placement()
		}
		if err != nil {
			return nil, fmt.Errorf("read the topology: %w", err)
		}
		if topology != nil && (s.place == nil || topology.Version > latest) {
			latest = topology.Version
			s.rules = topology.Rules()
			s.place = member.Place
		}
		s.members = append(s.members, member)
	}
	return s, nil
}

// HasQuorum reports whether the data includes every write that a majority of its owners has
// acknowledged. That is so unless a majority of the owners of some partition is missing.
func (s *Stored) HasQuorum() bool {
	if s.place == nil {
		return s.snapshot != nil
	}
	isPresent := map[ring.NodeID]bool{}
	for _, member := range s.members {
		isPresent[member.Self] = true
	}

	for part := range ring.Partition(ring.Partitions) {
		owners, missing := s.place.Owners(part), 0
		for _, owner := range owners {
			if !isPresent[owner] {
				missing++
			}
		}
		if missing > len(owners)/2 {
			return false
		}
	}
	return true
}

// Each calls fn for each key in [lower, upper); an empty bound means unbounded. The keys of a
// standalone node come in order, and those of a cluster partition by partition. The arguments of fn
// are valid only during the call.
func (s *Stored) Each(lower, upper []byte,
	fn func(key []byte, values []version.Sibling) error) error {
	if s.snapshot == nil {
		inRange := func(key []byte, values []version.Sibling) error {
			if bytes.Compare(key, lower) < 0 || (len(upper) > 0 && bytes.Compare(key, upper) >= 0) {
				return nil
			}
			return fn(key, s.resolve(key, values))
		}
		return offlinemerge.Each(s.members, s.now, inRange)
	}

	it := s.snapshot.Iter(node.EngineBound(lower), node.EngineBound(upper))
	for it.Next() {
		if err := fn(it.Key(), it.Values()); err != nil {
			return errors.Join(err, it.Close())
		}
	}
	return it.Close()
}

// Values returns the values of a key, or none if it is missing. The function of Each may call it.
func (s *Stored) Values(key []byte) ([]version.Sibling, error) {
	if s.snapshot != nil {
		return s.snapshot.Values(key)
	}
	values, err := offlinemerge.Get(s.members, s.now, key)
	return s.resolve(key, values), err
}

// resolve applies the rule of the key's bucket. The merge keeps all concurrent values, although
// replicas of a last-write-wins bucket merely have not yet agreed on the last one.
func (s *Stored) resolve(key []byte, values []version.Sibling) []version.Sibling {
	if len(values) > 1 && s.rules.Rule(string(ring.BucketOf(key))).Policy != version.KeepSiblings {
		return values[:1]
	}
	return values
}

// Close releases the data.
func (s *Stored) Close() {
	if s.snapshot != nil {
		s.snapshot.Close()
	}
}
