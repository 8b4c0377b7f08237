package standalone

import (
	"context"
	"errors"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/ring"
)

// Settings returns the settings of the node's change feeds and caches. The caller must not modify
// them.
func (s *Store) Settings() ring.Settings {
	s.conversion.mu.RLock()
	defer s.conversion.mu.RUnlock()
	return s.conversion.settings
}

// Level returns the counterpart of a cluster's feature level, which says which formats the data may
// have. It is 0 until a default TTL is configured, and ring.LRUCaches from then on, which allows
// expiry times that are hidden from clients. It never decreases, because such values can remain
// after their bucket has ceased to be a cache.
func (s *Store) Level() uint64 { return s.conversion.level.Load() }

// adoptSettings makes the stored settings and level take effect. The caller holds conv.mu.
func (conv *conversion) adoptSettings(r stateRecord) {
	conv.settings = r.settings
	conv.level.Store(r.level)
	conv.caches.Store(new(r.settings.Caches()))
}

// Configure durably applies a change that only concerns the settings of buckets, or refuses it with
// a *ring.ChangeError. With onlyPlan it only checks the change.
func (s *Store) Configure(ctx context.Context, change ring.Change, onlyPlan bool) error {
	s.conversion.changing.Lock() // the bucket of a cache must stay linearizable
	defer s.conversion.changing.Unlock()

	s.feed.mu.Lock()
	defer s.feed.mu.Unlock()

	rules, err := s.Rules()
	if err != nil {
		return err
	}

	t, err := s.asTopology(rules, "change feeds and caches")
	if err != nil {
		return err
	}
	if t, err = t.With(change); err != nil || onlyPlan {
		return err
	}

	// The promotion of a mirror sets a version that all new versions must exceed.
	if above := t.Settings.VersionsAbove(); above > 0 {
		if err := s.skipVersions(ctx, cas.At(above), change.Caller); err != nil {
			return err
		}
		delete(t.Settings, ring.VersionsAbove) // the stored round now guarantees that
	}

	s.feed.isConfigured = false
	if err := s.saveSettings(ctx, t.Settings, &change); err != nil {
		return err
	}
	if err := s.configureJournal(); err != nil {
		return errors.Join(lsm.ErrInDoubt, err)
	}
	return Sync(s.db, lsm.Sync)
}

func (s *Store) saveSettings(ctx context.Context, settings ring.Settings,
	change *ring.Change) error {
	conv := &s.conversion
	conv.mu.Lock()
	defer conv.mu.Unlock()
	if conv.err != nil {
		return conv.err
	}
	r := conv.record()
	r.settings = settings
	for _, c := range change.Settings.Caches() {
		if c.TTL > 0 && !s.holdsLevel {
			r.level = ring.LRUCaches
		}
	}
	return s.saveRecord(ctx, r, change.Caller)
}
