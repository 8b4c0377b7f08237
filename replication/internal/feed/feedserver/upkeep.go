package feedserver

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/feed"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// upkeep maintains this member's journal, the log of changed keys from which the change feeds are
// served. It configures the journal for the buckets that have a feed according to the topology,
// trims old entries, and has it record the keys whose values expire. It runs one job at a time, on
// a storage worker; see the function do in service.go.
//
// Env.StartedEmpty is set only while a node that started with an empty disk is still catching up,
// that is, receiving its data from its peers.
type upkeep struct {
	env     *env.Env
	journal *replica.Journal

	topology *ring.Topology           // the last one that followTopology has seen
	feeds    map[string]time.Duration // the retention of each bucket with a feed

	// mayBeComplete means that the store was empty at the start, and that a journal can still
	// account for all its data; see replica.JournalConfig.IsEmpty. A new journal then need not
	// begin with a gap, which would make watchers scan all keys. That ends when the node has caught
	// up without a journal. Its Merkle trees then equal those of its peers, but it has never seen
	// the deletions that they have purged.
	mayBeComplete bool
	marked        feed.Set     // partitions that markLostPartitions has handled
	markers       []feed.Entry // its markers that have yet to be written to the journal

	isDue         bool          // configure must run, for changed feeds or new markers
	isConfiguring bool          // configure is in progress
	isBusy        bool          // trim or recordExpiries is in progress
	retryAt       time.Duration // when configure may run again after a failure
	trimAt        time.Duration // when trim is due
	expiriesAt    time.Duration // when recordExpiries is due
}

const retryPause = time.Second

// isSettled reports whether the journal is configured for the current topology.
func (u *upkeep) isSettled() bool {
	u.followTopology()
	return !u.isDue && !u.isConfiguring
}

// followTopology notes what a new topology requires.
func (u *upkeep) followTopology() {
	t := u.env.Topology
	if t == u.topology {
		return
	}

	// If the node is no longer catching up, and its journal is neither on nor about to be
	// configured, its store may have writes that no journal has recorded.
	if u.topology != nil && !u.env.StartedEmpty && !u.journal.IsOn() && !u.isDue {
		u.mayBeComplete = false
	}

	feeds := t.Settings.Feeds()
	if !slices.Equal(slices.Sorted(maps.Keys(feeds)), slices.Sorted(maps.Keys(u.feeds))) {
		u.isDue = true
		u.announce()
	}

	u.topology = t
	u.feeds = feeds
	if len(feeds) > 0 && u.env.StartedEmpty {
		u.markLostPartitions()
	}
}

// announce sends the topology to the members, which would otherwise refuse watchers until gossip
// reaches them.
func (u *upkeep) announce() {
	for _, m := range u.env.Place.Members {
		if m.ID != u.env.Self && u.env.Reachable(m.ID) {
			u.env.SendTopology(m.ID)
		}
	}
}

// markLostPartitions makes markers for the partitions that this node owns although it has started
// empty. A marker tells a watcher to read the journal of another member too; see package feed. That
// is necessary because repair delivers only the keys that still exist. The deletions that have been
// purged are only in the journals of the other owners.
func (u *upkeep) markLostPartitions() {
	e := u.env
	bySource := make(map[ring.NodeID]feed.Set)
	for _, part := range e.Place.Owned(e.Self) {
		if u.marked.Has(part) {
			continue
		}
		u.marked.Add(part)
		for _, id := range e.Place.Owners(part) {
			parts := bySource[id]
			parts.Add(part)
			bySource[id] = parts
		}
	}

	for _, m := range e.Place.Members {
		if parts := bySource[m.ID]; m.ID != e.Self && m.State != ring.Lost && !parts.IsEmpty() {
			u.markers = append(u.markers, feed.NewMarker(e.Now.WallMillis, e.SourceOf(m.ID), parts))
			u.isDue = true
		}
	}
}

// tick starts the job that is due. It returns the time of the next job, or env.Never if a job is
// running or none is planned.
func (u *upkeep) tick() time.Duration {
	u.followTopology()
	now := u.env.Now.Since
	switch {
	case u.isConfiguring || u.isBusy:
		// Only one job runs at a time.
	case u.isDue && now < u.retryAt:
		return u.retryAt
	case u.isDue:
		u.configure()
	case len(u.feeds) == 0:
		// Without a feed there is nothing to trim or to record.
	case now >= u.trimAt:
		u.trim()
	case now >= u.expiriesAt:
		u.recordExpiries()
	default:
		return min(u.trimAt, u.expiriesAt)
	}

	return env.Never
}

// configure tells the journal which buckets to record, and passes it the pending markers. After a
// failure, it keeps the markers and schedules a retry.
func (u *upkeep) configure() {
	config := replica.JournalConfig{Buckets: slices.Sorted(maps.Keys(u.feeds)),
		Disk: u.env.Config.Disk, IsEmpty: u.mayBeComplete, Markers: u.markers}
	u.markers = nil
	u.isDue = false
	u.isConfiguring = true
	do(u.env, func() error { return u.journal.Configure(config) }, func(err error) {
		u.isConfiguring = false
		u.trimAt = u.env.Now.Since + min(replica.Retention(u.feeds), replica.FirstTrimAfter)
		if err != nil {
			u.markers = slices.Concat(config.Markers, u.markers)
			u.isDue = true
			u.retryAt = u.env.Now.Since + retryPause
		}
	})
}

// trim deletes the entries that are older than the longest retention of any feed.
func (u *upkeep) trim() {
	now := u.env.Now.WallMillis
	retention := replica.Retention(u.feeds)
	u.isBusy = true
	do(u.env, func() error { return u.journal.Trim(now, retention) }, func(error) {
		u.isBusy = false // an error is ignored, because the next trim repeats the work
		u.trimAt = u.env.Now.Since + min(retention, replica.TrimInterval)
	})
}

// recordExpiries adds journal entries for the keys whose values have expired. An expiry changes
// what a read returns without any write, so watchers would otherwise not learn of it.
func (u *upkeep) recordExpiries() {
	e := u.env
	// A clock may differ from a majority by env.ClockOff, so two clocks can differ by twice that.
	clock := replica.ExpiryClock{Uptime: e.Now.Since.Milliseconds(), Now: e.Clocks.ExpiryTime(),
		Passed: e.Clocks.Passed(), Skew: 2 * env.ClockOff.Milliseconds()}
	store := e.Replica
	hasMore := false
	step := func() (err error) {
		hasMore, err = replica.RecordExpiries(store, clock)
		return err
	}
	u.isBusy = true
	u.expiriesAt = e.Now.Since + clock.NextSecond()
	do(e, step, func(error) {
		u.isBusy = false // the next step repeats what has failed
		if hasMore {
			u.expiriesAt = e.Now.Since
		}
	})
}
