package manifest

import (
	"fmt"
	"math"

	"kvd/lsm/internal/rangedel"
)

// State is what the edits of a manifest add up to.
type State struct {
	Edit    // its numbers; the last that was given for each
	Tables  map[uint64]LevelTable
	ranges  rangedel.Layers
	Objects Objects
}

// Apply takes in the next edit.
func (s *State) Apply(e *Edit) error {
	if s.Tables == nil {
		s.Tables = make(map[uint64]LevelTable)
	}
	if e.DatabaseID != 0 {
		s.DatabaseID = e.DatabaseID
	}
	if e.LogSegment != 0 {
		s.LogSegment, s.LogStart = e.LogSegment, e.LogStart
	}
	s.LogEnd = e.LogEnd // of the last edit: any other comes before the log went on
	s.LastSeq = max(s.LastSeq, e.LastSeq)
	s.NextFile = max(s.NextFile, e.NextFile)
	s.Objects = s.Objects.Apply(e)
	for _, r := range e.Removed {
		if t, ok := s.Tables[r.Num]; !ok || t.Level != r.Level {
			return fmt.Errorf("%w: removes unknown SSTable %d", ErrMalformed, r.Num)
		}
		delete(s.Tables, r.Num)
	}
	for _, a := range e.Added {
		if _, ok := s.Tables[a.Meta.Num]; ok {
			return fmt.Errorf("%w: adds SSTable %d twice", ErrMalformed, a.Meta.Num)
		}
		s.Tables[a.Meta.Num] = a
	}
	s.ranges = s.ranges.With(e.Deleted, nil).Without(e.Ended)
	return nil
}

// Snapshot returns the edit that states everything.
func (s *State) Snapshot() *Edit {
	e := s.Edit
	s.Objects.AddTo(&e)
	for _, t := range s.Tables {
		e.Added = append(e.Added, t)
	}
	e.Deleted = s.ranges.Within(0, math.MaxUint64)
	return &e
}
