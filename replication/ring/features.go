package ring

// Feature levels. Topology.Level determines which features the stored data and the messages between
// nodes may use. A new cluster starts at Transactions, if all members support that. Beyond it, and
// in an upgraded cluster, the level rises when a feature is first requested and all members have
// reported that they support it. It never decreases. A version that does not support the level
// cannot join the cluster or open a member's data directory.
const (
	// Expiry is the first level at which values may expire.
	Expiry = 1
	// Batches is the first level at which nodes replicate the writes of a batch together.
	Batches = 2
	// Linearizable is the first level with linearizable buckets.
	Linearizable = 3
	// ClusterSettings is the first level at which the topology has [Settings].
	ClusterSettings = 4
	// Ingestion is the first level whose versions can open a data directory with ingested SSTables.
	// Members report that they support it, but ingestion does not raise Topology.Level, so that a
	// downgrade stays possible.
	Ingestion = 5
	// Users is the first level at which the topology has a [UsersRef].
	Users = 6
	// Transactions is the first level with transactions on several linearizable keys, for which a
	// partition stores a commit record.
	Transactions = 7
	// ChangeFeeds is the first level at which members keep a journal of changes; see [FeedSetting].
	ChangeFeeds = 8
	// Caches is the first level at which a bucket may be a cache, and at which the Redis front end
	// stores sets, sorted sets and lists.
	Caches = 9
	// LRUCaches is the first level at which a value may have a default TTL that clients do not
	// see, a partition may have a floor for eviction, a sorted set may have pages, and leaders
	// respect [VersionsAbove].
	LRUCaches = 10
	// Features is the highest level that this version supports.
	Features = LRUCaches
)

// raiseLevel raises the feature level to c.Level. The caller must have checked that all members
// support that level.
func (t *Topology) raiseLevel(c Change) error {
	if c.Level > Features {
		return refusef("feature level %d is not supported; this version supports levels up to %d",
			c.Level, Features)
	}
	t.Level = max(t.Level, c.Level)
	return nil
}
