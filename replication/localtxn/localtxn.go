// Package localtxn declares the transactions that a front end, such as that for Redis, runs inside
// the process of a standalone node. Package node starts them, and package internal/standalone
// implements them. It is not API: it is importable for the kvd command, and may change in any
// release.
package localtxn

import (
	"errors"

	"kvd/replication/ring"
)

// Txn is a transaction on a standalone node. It operates on versioned keys, which are those of
// linearizable buckets, and it reads its own writes. The slices that it returns are valid until the
// transaction ends, and the slices passed to it must remain valid as long.
//
// A bucket's rule says whether it is linearizable. The bucket "atomic" always is. For any other
// bucket, the function that runs in the transaction must check the rule with Node.Buckets. The
// rules cannot change while the function of an update runs.
//
// A transaction consists of steps that fail independently of each other. standalone.Txn documents
// the methods.
type Txn interface {
	Now() int64
	Caches() ring.CacheBuckets
	HasNewFeatures() bool
	Bytes() int
	SetReadMemory(m ReadMemory)

	Get(key []byte) Held
	Has(key []byte) Held
	Peek(keys ...[]byte) []Held
	Keys(prefix []byte, visit func(key []byte) bool)
	TTL(key []byte) (ttl int64, exists bool)
	Revision(key []byte) uint64

	Put(key, value []byte, expires int64)
	PutFor(key, value []byte, ttl int64)
	Delete(key []byte)
	ReportVersion(key []byte, dst *uint64)

	Fail(err error)
	Step() error
}

// Held is the state of a key in a Txn.
type Held struct {
	Value   []byte
	Expires int64  // Unix milliseconds; 0 means never
	Version uint64 // increases with every change of the key; 0 if there is no value
}

// ErrWouldBlock is the error of a step that would delay other requests, because it needs disk I/O
// or a value larger than 64 KiB.
var ErrWouldBlock = errors.New("the operation would block")

// ReadMemory is a reservation of the caller of a transaction.
type ReadMemory interface {
	// CoverRead reserves n bytes for one read without waiting, or fails with an error that matches
	// budget.ErrExhausted.
	CoverRead(n int) error
}
