package node

import (
	"kvd/lsm"
	"kvd/replication/internal/standalone"
)

// This file gives the server and the commands the functions of package internal/standalone that
// work on a database without a Node.

// InitStandalone initializes an empty database for a standalone node that can later be converted to
// a cluster. Versions that predate this layout refuse to open it. A database that already has keys
// or an application ID is left unchanged.
func InitStandalone(db *lsm.DB) error { return standalone.InitStandalone(db) }

// RaiseLevel raises the feature level of a standalone node to [ring.Features], after which version
// 1.2 refuses its database. It reports whether the level has risen, which that of the plain layout
// never does. Call it before [New].
func RaiseLevel(db *lsm.DB) (hasRisen bool, err error) { return standalone.RaiseLevel(db) }

// CheckRecords returns an error while an internal record of a standalone node is in an object store
// that is unreachable, as it can be during an on-demand restore. A node would treat such a record
// as corrupt.
func CheckRecords(db *lsm.DB) error { return standalone.CheckRecords(db) }

// RecognizeObjects restores the application ID of a database that has lost its manifest. It does so
// if all entries fit the layout of a convertible standalone node, or of a converted one.
func RecognizeObjects(db *lsm.DB) error { return standalone.RecognizeObjects(db) }

// CheckUnowned returns a *ring.OwnedError if db belongs to a cluster member, which alone can
// interpret it. It does not modify db. It ignores corruption of the ownership record, so that the
// remaining data stays accessible.
func CheckUnowned(db *lsm.DB) error { return standalone.CheckUnowned(db) }

// ClaimStandalone marks db as the database of a standalone node, unless CheckUnowned fails. Call it
// again before closing or copying the database. If a user key equals the key that marks a cluster
// member, older versions would misread the database, and ClaimStandalone then locks them out.
func ClaimStandalone(db *lsm.DB) error { return standalone.ClaimStandalone(db) }

// RaiseVersions makes a salvaged database assign versions above all those that it still contains.
// This is needed because the record from which the versions of linearizable keys are counted may
// have been lost. The bucket rules may have been lost too, so it also makes every bucket
// linearizable in which all keys have versions.
func RaiseVersions(db *lsm.DB) error { return standalone.RaiseVersions(db) }

// EngineKey returns the storage key of a user key in a standalone node's database that has the
// application ID id.
func EngineKey(id lsm.ApplicationID, key []byte) []byte { return standalone.EngineKey(id, key) }

// UserPair returns the user key and value in an entry of a standalone node's database. It returns
// any other entry unchanged.
func UserPair(id lsm.ApplicationID, key, value []byte) (k, v []byte) {
	return standalone.UserPair(id, key, value)
}
