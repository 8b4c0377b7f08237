package standalone

import (
	"kvd/lsm"
	"kvd/replication/ring"
)

// A standalone node has a feature level as a cluster does; see ring.Features. The level is a bit of
// the application ID (appid.go). Version 1.2 does not know the IDs with that bit, and refuses both
// the database and its backups.

// newFeaturesBit marks a database at the level ring.Features.
const newFeaturesBit = lsm.ApplicationChecked

// Level returns the feature level of the node.
func (s *Store) Level() uint64 { return s.level }

func levelOf(id lsm.ApplicationID) uint64 {
	if id&newFeaturesBit != 0 {
		return ring.Features
	}
	return ring.BaseLevel
}

// RaiseLevel durably raises the feature level of a standalone node's database to ring.Features, and
// reports whether it was lower. It must be called before Open. The plain layout has no room for new
// formats, and may belong to another program too, so it keeps its level.
func RaiseLevel(db *lsm.DB) (hasRisen bool, err error) {
	id := db.Hooks().ApplicationID()
	if !hasObjects(db) || levelOf(id) == ring.Features {
		return false, nil
	}
	err = db.Hooks().SetApplicationID(id | newFeaturesBit)
	return err == nil, err
}

// HasNewFeatures reports whether the transaction may write formats that version 1.2 lacks.
func (t *Txn) HasNewFeatures() bool { return ring.HasNewFeatures(t.s.level) }
