package ring

// Levels of features. Topology.Level says what the data of a cluster and the messages between its
// nodes may hold. It is raised when
// that is first asked for and every member can read it, and never goes down: an older version that
// would join is refused, and one that is started on the data of a member does not open it.
const (
	// Expiry is the level from which on values may expire.
	Expiry = 1
	// Batches is the level from which on nodes send each other the writes of a batch together.
	Batches = 2
	// Linearizable is the level from which on there are linearizable buckets.
	Linearizable = 3
	// ClusterSettings is the level from which on the topology has [Settings].
	ClusterSettings = 4
	// Features is the level that this version reads.
	Features = ClusterSettings
)

// raiseLevel has the cluster keep what members of a level can read. Whoever asks has made sure that all
// can.
func (t *Topology) raiseLevel(c Change) error {
	if c.Level > Features {
		return refusef("feature level %d is not supported; this version supports levels up to %d",
			c.Level, Features)
	}
	t.Level = max(t.Level, c.Level)
	return nil
}
