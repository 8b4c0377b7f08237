package standalone

import (
	"bytes"

	"kvd/lsm"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// layout maps user pairs to the entries of a database. The application ID of the database selects
// one of two:
//
//   - The plain (legacy) layout, which is the zero layout, stores keys and values unchanged.
//     Databases created by earlier versions or by other programs have it. It has no expiry,
//     siblings or versioned keys.
//   - The object layout stores objects in key order, and leaves key space for other records. A node
//     with this layout can be converted to a cluster.
//
// An object is the stored form of all values of a key. One that was written blindly, that is,
// without reading the previous one, consists of only a value. It has the compact blind format:
//
//	'a' key   00 | value
//
// The byte 00 is also the success status of a response, so the stored bytes are the response to a
// get. The other object formats are described in values.go and versions.go.
type layout struct {
	isObjects bool
	keyPrefix []byte // precedes each user key
	keyEnd    []byte // exclusive upper bound of the stored user keys; nil means unbounded
	blindHead []byte // precedes the value of a blind write
}

const (
	objectPrefix = 'a'
	blindFormat  = 0
)

// Compile-time check: an object in the blind format is a valid response to a get.
const _ = -uint(blindFormat ^ byte(wire.StatusOK))

var (
	objectKeyPrefix = []byte{objectPrefix}
	blindHead       = []byte{blindFormat}
)

var objectLayout = layout{true, objectKeyPrefix, []byte{objectPrefix + 1}, blindHead}

func layoutOf(id lsm.ApplicationID) layout {
	if kind := kindOf(id); kind == objectsID || kind == guardedID {
		return objectLayout
	}
	return layout{}
}

// lower returns the storage key of a user key, or of the lower bound of a range. The two are
// encoded alike; only an upper bound differs.
func (l *layout) lower(key []byte) []byte {
	if !l.isObjects {
		return key
	}
	return append([]byte{objectPrefix}, key...)
}

// upper returns the storage key of the upper bound of a range, which is nil if it is unbounded.
func (l *layout) upper(key []byte) []byte {
	if key == nil {
		return l.keyEnd
	}
	return l.lower(key)
}

// isBlind reports whether a stored value consists of blindHead and the user's value. That holds for
// every value in the plain layout.
func (l *layout) isBlind(stored []byte) bool {
	return !l.isObjects || (len(stored) > 0 && stored[0] == blindFormat)
}

// decode returns the values in a stored value, which they alias. key is used only in errors.
func (l *layout) decode(stored, key []byte) (version.Object, error) {
	if !l.isObjects {
		return version.Object{Siblings: []version.Sibling{{Value: stored}}}, nil
	}
	return decodeValues(stored, key)
}

// HasObjectLayout reports whether the database has the object layout, which expiry, versioned keys
// and the conversion to a cluster require.
func (l *layout) HasObjectLayout() bool { return l.isObjects }

// EngineKey returns the storage key of a user key in a standalone node's database that has the
// application ID id.
func EngineKey(id lsm.ApplicationID, key []byte) []byte {
	l := layoutOf(id)
	return l.lower(key)
}

// UserPair returns the user key and value in an entry of a standalone node's database. It returns
// any other entry unchanged.
func UserPair(id lsm.ApplicationID, key, value []byte) (k, v []byte) {
	l := layoutOf(id)
	key, isPair := bytes.CutPrefix(key, l.keyPrefix)
	if !isPair || !l.isObjects {
		return key, value
	}
	if o, err := l.decode(value, nil); err == nil {
		value = o.Siblings[0].Value
	}
	return key, value
}
