package frontend

import (
	"bytes"
	"slices"
	"strconv"
)

// Database is the number of a Redis database. All databases share one bucket. Database 0 stores a
// key under its own name, and database N under "@kvd/dbN/" and its name. That prefix is printable,
// so that it can be typed in a grant, and has no braces, so that a key keeps its hash tag.
// Database 0 does not list the keys of the others, but accepts their stored names, because older
// versions accepted every key there.
//
// The databases from 16 on are on one partition each, so that even in a cluster a transaction can
// use any of their keys. Their prefix is "@kvd/db{N}/", whose braces give all keys the same hash
// tag.
//
// The keys that the methods of Database accept and return do not include the bucket prefix.
type Database uint8

const (
	// Databases is the number of Redis databases.
	Databases = 32
	// firstOnePartition is the first database that is on one partition.
	firstOnePartition = 16
	// commonPrefix begins the keys of all databases other than 0.
	commonPrefix = "@kvd/db"
)

var databasePrefixes = func() (all [Databases][]byte) {
	for db := Database(1); db < Databases; db++ {
		name := strconv.Itoa(int(db))
		if db.IsOnePartition() {
			name = "{" + name + "}"
		}
		all[db] = []byte(commonPrefix + name + "/")
	}
	return all
}()

// IsOnePartition reports whether all keys of the database have the same hash tag.
func (db Database) IsOnePartition() bool { return db >= firstOnePartition }

// GuardOf returns the guard key of the database that contains key, or nil unless that database is
// on one partition. The argument and the result include the bucket prefix.
//
// A guard never has a value. Every transaction that writes a key of the database also deletes the
// guard, which changes its revision. A transaction that lists keys is conditional on that revision,
// and thus conflicts with the creation of a key that it has not seen.
func GuardOf(key []byte) []byte {
	start := bytes.IndexByte(key, '/') + 1
	db := DatabaseOf(key[start:])
	if !db.IsOnePartition() {
		return nil
	}
	// The guard lies outside the database, and its end keeps clients from naming it by accident.
	end := start + len(databasePrefixes[db]) - len("/")
	return append(key[:end:end], "\x00kvd\x00guard"...)
}

// StoredKey returns the name under which the database stores a client's key. In database 0 it
// returns key itself.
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
func IsReserved(stored []byte) bool { return DatabaseOf(stored) != 0 }

// DatabaseOf returns the database of a stored key.
func DatabaseOf(stored []byte) Database {
	if len(stored) < len(commonPrefix) || string(stored[:len(commonPrefix)]) != commonPrefix {
		return 0
	}
	for db := Database(1); db < Databases; db++ {
		if bytes.HasPrefix(stored, databasePrefixes[db]) {
			return db
		}
	}
	return 0
}
