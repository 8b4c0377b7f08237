package frontend

import (
	"bytes"
	"slices"
	"strconv"
)

// Database is the number of a Redis database. All databases share one bucket. Database 0 stores a
// key under its own name, and database N under "@kvd/dbN/" and its name. That prefix is printable,
// so that it can be typed in a grant, and has no braces, so that a key keeps its hash tag.
//
// The keys that the methods of Database accept and return do not include the bucket prefix.
type Database uint8

const (
	// Databases is the number of Redis databases.
	Databases = 16
	// ReservedPrefix begins the keys of all databases other than 0.
	ReservedPrefix = "@kvd/"
)

var databasePrefixes = func() (all [Databases][]byte) {
	for db := 1; db < Databases; db++ {
		all[db] = []byte(ReservedPrefix + "db" + strconv.Itoa(db) + "/")
	}
	return all
}()

// StoredKey returns the name under which the database stores a client's key. In database 0 it
// returns key itself, which the caller must check with IsReserved.
func (db Database) StoredKey(key []byte) []byte {
	if db == 0 {
		return key
	}
	return slices.Concat(databasePrefixes[db], key)
}

// ClientKey is the inverse of StoredKey. The key must belong to the database.
func (db Database) ClientKey(stored []byte) []byte { return stored[len(databasePrefixes[db]):] }

// Contains reports whether a stored key belongs to the database.
func (db Database) Contains(stored []byte) bool {
	if db == 0 {
		return !IsReserved(stored)
	}
	return bytes.HasPrefix(stored, databasePrefixes[db])
}

// IsReserved reports whether a stored key is outside database 0.
func IsReserved(stored []byte) bool {
	return len(stored) >= len(ReservedPrefix) &&
		string(stored[:len(ReservedPrefix)]) == ReservedPrefix
}

// DatabaseOf returns the database of a stored key. ok is false for a reserved key that belongs to
// none, which a client of another protocol can have written.
func DatabaseOf(stored []byte) (db Database, ok bool) {
	for db = range Databases {
		if db.Contains(stored) {
			return db, true
		}
	}
	return 0, false
}
