package manifest

import (
	"cmp"
	"fmt"
	"math"

	"kvd/lsm/internal/rangedel"
)

// State is the result of replaying the edits of a manifest.
type State struct {
	Edit    // the latest value of each numeric field
	Tables  map[uint64]LevelTable
	Ranges  rangedel.Layers
	Objects Objects
}

// Apply applies the next edit. It returns ErrMalformed if e contradicts the state, but applies all
// of e even then, so that salvage can ignore the error and continue after missing edits.
func (s *State) Apply(e *Edit) (err error) {
	if s.Tables == nil {
		s.Tables = make(map[uint64]LevelTable)
	}
	if e.DatabaseID != 0 {
		s.DatabaseID = e.DatabaseID
	}
	if e.LogSegment != 0 {
		s.LogSegment = e.LogSegment
		s.LogStart = e.LogStart
	}

	s.LogEnd = e.LogEnd // valid only in the last edit: any later edit means that the WAL continued
	s.LastSeq = max(s.LastSeq, e.LastSeq)
	s.NextFile = max(s.NextFile, e.NextFile)
	s.Objects = s.Objects.Apply(e)

	for _, r := range e.Removed {
		if t, ok := s.Tables[r.Num]; !ok || t.Level != r.Level {
			err = cmp.Or(err, fmt.Errorf("%w: removes unknown SSTable %d", ErrMalformed, r.Num))
		}
		delete(s.Tables, r.Num)
	}

	for _, a := range e.Added {
		if _, ok := s.Tables[a.Meta.Num]; ok {
			err = cmp.Or(err, fmt.Errorf("%w: adds SSTable %d twice", ErrMalformed, a.Meta.Num))
		}
		s.Tables[a.Meta.Num] = a
	}

	// Add the new range tombstones, and remove those that no longer cover any data. No reader needs
	// an earlier state, so With gets no cuts.
	s.Ranges = s.Ranges.With(e.Deleted, nil).Without(e.Ended)
	return err
}

// Snapshot returns a single edit that describes the whole state.
func (s *State) Snapshot() *Edit {
	e := s.Edit
	s.Objects.AddTo(&e)
	for _, t := range s.Tables {
		e.Added = append(e.Added, t)
	}
	e.Deleted = s.Ranges.Within(0, math.MaxUint64)
	return &e
}
