package server

import (
	"errors"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/standalone"
	"kvd/replication/ring"
)

func TestStandaloneNodeRisesUnlessHeld(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for i, c := range []struct {
		limit *uint64
		want  uint64
	}{{new(uint64(10)), ring.BaseLevel}, {new(uint64(0)), ring.BaseLevel}, {new(uint64(11)), ring.Features},
		{new(uint64(10)), ring.Features}, {nil, ring.Features}} {
		s := open(t, Config{Dir: dir, Listen: anyPort, MaxFeatureLevel: c.limit})
		ran := start(t, s)
		if i == 0 {
			put(t, s, "k")
		}
		wantKey(t, s, "k")
		// Version 1.2 opens only the IDs that it knows.
		const knownID = 0x7379656b2d64766b | lsm.ApplicationOnly
		level, id := standalone.Open(s.db, standalone.Options{}).Level(), s.db.Hooks().ApplicationID()
		if level != c.want || (id == knownID) != (level == ring.BaseLevel) {
			t.Errorf("start %d: level %d, ID %x", i, level, id)
		}
		check(t, errors.Join(s.Close(), <-ran))
	}
}

func TestConvertedNodeKeepsItsLevel(t *testing.T) {
	t.Parallel()
	for _, limit := range []uint64{ring.BaseLevel, ring.Features} {
		serving := make(chan struct{}, 2)
		s := open(t, Config{Dir: t.TempDir(), Listen: anyPort, MaxFeatureLevel: &limit,
			Hooks: Hooks{Serving: func() { serving <- struct{}{} }}})
		ran := start(t, s)
		convert(t, s)
		<-serving
		<-serving
		for range 2 { // before and after the bootstrap
			if level := s.Status().Cluster.Level; level != limit {
				t.Errorf("level %d, want %d", level, limit)
			}
			time.Sleep(100 * time.Millisecond)
		}
		check(t, errors.Join(s.Close(), <-ran))
	}
}
