package replication

import (
	"fmt"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/offlinemerge"
	"kvd/replication/version"
)

// EachMerged merges the databases of a cluster's nodes and calls fn for each key, partition by
// partition. It passes all values that no write has replaced, the most recently written first. If a
// node's database is missing, the writes that it acknowledged are included if any other node has
// them. So are the writes of transactions that are only in a commit record. The key and values are
// valid only during the call.
func EachMerged(dbs []*lsm.DB, fn func(key []byte, values []version.Sibling) error) error {
	var sources []*offlinemerge.Source
	for _, db := range dbs {
		self, topology, err := StoredCluster(db)
		s := &offlinemerge.Source{Store: EngineStore{DB: db}, Self: self}
		if err == nil && topology != nil {
			s.Place, err = topology.Placement()
		}
		if err != nil {
			return fmt.Errorf("read the topology: %w", err)
		}
		sources = append(sources, s)
	}
	return offlinemerge.Each(sources, time.Now().UnixMilli(), fn)
}
