package standalone

import (
	"bytes"
	"errors"
	"math"
	"strings"

	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// This file keeps a database from being opened by the wrong kind of node. There are three kinds of
// databases:
//
//   - A standalone node with the plain layout stores user keys unchanged.
//   - A standalone node with the object layout stores them under a prefix, next to internal
//     records (layout.go). It is convertible: a conversion (convert.go) copies its data into the
//     records of a cluster member.
//   - A cluster member stores only internal records; see package replica.
//
// The keys alone do not reveal the kind: "mid" and "mn" are metadata keys of a member, but as
// language codes they are also plausible user keys. A database therefore records its kind in its
// application ID, a number in its manifest. With the bit lsm.ApplicationOnly, releases that predate
// application IDs refuse to open the database.
//
// A database without an application ID was created by another program, or last opened by an older
// release. It belongs to a cluster member if it has a well-formed node ID, incarnation and
// placement, and contains only cluster records.
const (
	plainID   lsm.ApplicationID = 0x6f6c6f732d64766b // "kvd-solo", little endian: plain pairs
	objectsID lsm.ApplicationID = 0x7379656b2d64766b // "kvd-keys": the object layout
	guardedID lsm.ApplicationID = 0x687475612d64766b // "kvd-auth": the same, with authentication
	memberID  lsm.ApplicationID = 0x676e69722d64766b // "kvd-ring": a cluster member
)

// kindOf returns one of the constants above, if id belongs to kvd.
func kindOf(id lsm.ApplicationID) lsm.ApplicationID {
	return id &^ (lsm.ApplicationOnly | newFeaturesBit)
}

// InitStandalone initializes an empty database for a standalone node that can later be converted to
// a cluster. Versions that predate this layout refuse to open it. A database that already has keys
// or an application ID is left unchanged.
func InitStandalone(db *lsm.DB) error {
	if db.Hooks().ApplicationID() != 0 || !IsEmpty(db) {
		return nil
	}
	return db.Hooks().SetApplicationID(objectsID | lsm.ApplicationOnly)
}

// CheckRecords returns an error while an internal record of a standalone node is in an object store
// that is unreachable, as it can be during a restore from a backup. Open would treat such a record
// as corrupt.
func CheckRecords(db *lsm.DB) error {
	for _, key := range [][]byte{ConversionKey, replica.RoundKey, replica.UsersKey,
		replica.JournalKey, replica.JournalJumpsKey} {
		if _, err := db.Get(key); errors.Is(err, lsm.ErrTierAway) {
			return err
		}
	}
	return nil
}

// hasObjects reports whether db has the object layout of a standalone node.
func hasObjects(db *lsm.DB) bool { return layoutOf(db.Hooks().ApplicationID()).isObjects }

// RecognizeObjects restores the application ID of a database that has lost its manifest. It does so
// if all entries fit the layout of a convertible standalone node, or of a converted one.
func RecognizeObjects(db *lsm.DB) error {
	_, err := db.Get(ConversionKey)
	isConverting := err == nil
	// A converted node has a member's metadata, and may still have records of the standalone node.
	if hasMemberMetadata(db) && (isConverting || hasUnconvertedObjects(db)) {
		return db.Hooks().SetApplicationID(memberID)
	}

	it := db.NewIter(lsm.IterOptions{})
	ok := it.First()
	found := false // there is a user key, a conversion or a user policy
	for ; ok; ok = it.Next() {
		k, v := it.Key(), it.Value()
		_, err := decodeValues(v, nil)
		isPair := k[0] == objectPrefix && err == nil
		if !isPair && !isStandaloneRecord(k, v, isConverting) {
			break
		}
		found = found || isPair || isConverting || bytes.Equal(k, replica.UsersKey)
	}

	hasForeignEntry := ok // the loop stopped before the end
	if err := errors.Join(it.Err(), it.Close()); err != nil || hasForeignEntry || !found {
		return err
	}
	// The feature level was lost too, and the data may have the formats of the highest.
	return db.Hooks().SetApplicationID(objectsID | lsm.ApplicationOnly | newFeaturesBit)
}

// isStandaloneRecord reports whether an entry is an internal record of a standalone node. During a
// conversion, those include the copies and the metadata of the future cluster member.
func isStandaloneRecord(k, v []byte, isConverting bool) bool {
	switch {
	case replica.IsExpiryEntry(k, v), bytes.Equal(k, replica.RoundKey):
		return true
	case replica.IsJournalEntry(k, v), bytes.Equal(k, replica.JournalKey),
		bytes.Equal(k, replica.JournalJumpsKey):
		return true
	case bytes.Equal(k, replica.UsersKey) && isPolicy(v):
		return true
	}
	return isConverting && (replica.IsObject(k, v) || replica.IsMetadata(k, v))
}

func isPolicy(value []byte) bool {
	_, err := access.DecodePolicy(value)
	return err == nil
}

// hasUnconvertedObjects reports whether db contains standalone objects next to cluster records.
// This happens when the range tombstone of DropConverted is lost with the manifest.
func hasUnconvertedObjects(db *lsm.DB) bool {
	isPair := func(_, value []byte) bool {
		_, err := decodeValues(value, nil)
		return err == nil
	}
	end := replica.PrefixEnd(objectKeyPrefix)
	return !hasKeys(db, nil, objectKeyPrefix) && hasKeys(db, objectKeyPrefix, end) &&
		samplesMatch(db, objectKeyPrefix, end, 1, isPair) && onlyClusterRecordsFrom(db, end)
}

// ErrOtherProgram means that a database has the application ID of another program.
var ErrOtherProgram = errors.New("the data directory belongs to another program")

// CheckUnowned returns an *OwnedError if db belongs to a cluster member, which alone can interpret
// it. It does not modify db. It ignores corruption of the ownership record, so that the remaining
// data stays accessible.
func CheckUnowned(db *lsm.DB) error {
	isMember := false
	switch kindOf(db.Hooks().ApplicationID()) {
	case plainID, objectsID, guardedID: // the database of a standalone node
	case memberID:
		_, err := db.Get(replica.IdentityKey)
		// An empty database was claimed for a member that never wrote to it.
		isMember = err == nil || !IsEmpty(db)
	case 0:
		isMember = hasMemberMetadata(db) && HasOnlyClusterRecords(db)
	default:
		return ErrOtherProgram
	}

	if !isMember {
		return nil
	}

	id, err := db.Get(replica.IdentityKey)
	if err != nil {
		id = []byte("?") // the record was lost
	}
	return &ring.OwnedError{Node: ring.NodeID(id)}
}

// ClaimStandalone marks db as the database of a standalone node, unless CheckUnowned fails. If a
// user key equals the key that marks a cluster member, older versions would misread the database,
// and ClaimStandalone then locks them out. Such a key may be written at any time, so call it again
// before closing or copying the database.
func ClaimStandalone(db *lsm.DB) error {
	if err := CheckUnowned(db); err != nil {
		return err
	}
	if hasObjects(db) {
		return nil
	}
	id := plainID
	if _, err := db.Get(replica.IdentityKey); !errors.Is(err, lsm.ErrNotFound) {
		id |= lsm.ApplicationOnly
	}
	return db.Hooks().SetApplicationID(id)
}

// ClaimForCluster marks db as the database of the cluster member self. It returns the node's last
// incarnation, as replica.ClaimStore does. It refuses a database that has data of a standalone
// node.
func ClaimForCluster(db *lsm.DB, self ring.NodeID) (last uint32, err error) {
	isOurs := false
	id := memberID
	switch kindOf(db.Hooks().ApplicationID()) {
	case plainID:
		isOurs = IsEmpty(db)
	case objectsID: // accepted if it has only the internal records that deleted values leave behind
		if isOurs, err = replica.HasIndexOnly(replica.EngineStore{DB: db}); err != nil {
			return 0, err
		}
	case guardedID: // refused even without data, because joining a cluster would discard its users
	case memberID:
		isOurs = true
		id = db.Hooks().ApplicationID()
	case 0:
		isOurs = HasOnlyClusterRecords(db)
	default:
		return 0, ErrOtherProgram
	}

	if !isOurs {
		// The message reads "belongs to a standalone node, not to node NAME".
		return 0, &ring.IdentityError{What: "a standalone", Have: "node",
			Want: "node " + string(self)}
	}
	if last, err = replica.ClaimStore(replica.EngineStore{DB: db}, self); err != nil {
		return 0, err
	}
	return last, db.Hooks().SetApplicationID(id)
}

// hasMemberMetadata reports whether db has all the records that a cluster member writes before any
// user data.
func hasMemberMetadata(db *lsm.DB) bool {
	id, idErr := db.Get(replica.IdentityKey)
	incarnation, incarnationErr := db.Get(replica.IncarnationKey)
	place, placeErr := db.Get(replica.PlacementKey)
	if errors.Join(idErr, incarnationErr, placeErr) != nil || len(incarnation) != incarnationBytes {
		return false
	}
	// The placement record is a digest, followed by a text such as "n1 n2 n3, 3 replicas".
	return len(place) > digestBytes && bytes.Contains(place[digestBytes:], id) &&
		strings.HasSuffix(string(place), " replicas")
}

const (
	incarnationBytes = 4
	digestBytes      = 8
)

// HasOnlyClusterRecords reports whether db appears to contain only records of a cluster member. It
// checks all metadata, and the first and last record of each other kind. It ignores unreadable
// data.
func HasOnlyClusterRecords(db *lsm.DB) bool { return onlyClusterRecordsFrom(db, nil) }

// onlyClusterRecordsFrom is HasOnlyClusterRecords for the keys from the given one on. It visits the
// kinds of records in key order, and requires the gaps between them to be empty.
func onlyClusterRecordsFrom(db *lsm.DB, from []byte) bool {
	for _, kind := range []struct {
		prefix byte
		is     func(key, value []byte) bool
		limit  int // of the records that are checked at the start of the range
	}{
		{replica.DataPrefix, replica.IsObject, 1},
		{replica.HintPrefix, replica.IsHint, 1},
		{replica.JournalPrefix, replica.IsJournalEntry, 1},
		{replica.MetaPrefix, replica.IsMetadata, math.MaxInt},
		{replica.RecordHintPrefix, replica.IsHint, 1},
		{replica.TreePrefix, replica.IsTreeRecord, 1},
		{replica.TombstonePrefix, replica.IsTombstoneEntry, 1},
		{replica.ExpiryPrefix, replica.IsExpiryEntry, 1},
	} {
		lower, upper := []byte{kind.prefix}, []byte{kind.prefix + 1}
		if hasKeys(db, from, lower) || !samplesMatch(db, lower, upper, kind.limit, kind.is) {
			return false
		}
		from = upper
	}

	return !hasKeys(db, from, nil)
}

// samplesMatch reports whether the first n pairs of a range, and its last pair, satisfy the given
// predicate. It returns true for an empty range.
func samplesMatch(db *lsm.DB, lower, upper []byte, n int, is func(key, value []byte) bool) bool {
	it := db.NewIter(lsm.IterOptions{Lower: lower, Upper: upper})
	defer it.Close() // only read
	for ok := it.First(); ok && n > 0; ok = it.Next() {
		n--
		if !is(it.Key(), it.Value()) {
			return false
		}
	}
	return !it.Last() || is(it.Key(), it.Value())
}

// hasKeys reports whether a range has a readable key. It uses a predicate that rejects every pair,
// so that only an empty range matches.
func hasKeys(db *lsm.DB, lower, upper []byte) bool {
	return !samplesMatch(db, lower, upper, 1, func(_, _ []byte) bool { return false })
}

// IsEmpty reports whether db certainly has no keys. Unreadable data counts as a key.
func IsEmpty(db *lsm.DB) bool {
	it := db.NewIter(lsm.IterOptions{})
	found := it.First()
	return it.Close() == nil && !found
}
