package redis

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"strconv"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/lsm/budget"
	"kvd/replication/localtxn"
)

// The commands in this file visit many keys: SCAN, KEYS, DBSIZE, FLUSHDB and FLUSHALL. They run in
// the session, outside any transaction, and use the scanner of scanner.go. They check the caller's
// rights again after or during the scan, because those may be revoked while it runs.
//
// A stored key consists of the front end's bucket prefix, which is Server.prefix, and the client's
// key in the form for its Redis database, which s.db.StoredKey returns.

// scanOptions are those of SCAN, HSCAN, SSCAN and ZSCAN.
type scanOptions struct {
	cursor   uint64
	pattern  []byte // without redundant stars (see shortened); nil matches everything
	count    int
	kind     string // "": any type
	noValues bool

	allDatabases bool // visit the keys of all databases, under their stored names
}

func (o *scanOptions) matches(b []byte) bool { return o.pattern == nil || matches(o.pattern, b) }

// parseScan parses the arguments of the command with the given name.
func parseScan(name string, cursor []byte, options [][]byte) (o scanOptions, err error) {
	o.cursor, err = strconv.ParseUint(string(cursor), 10, 64)
	if err != nil {
		return o, replyError("ERR invalid cursor")
	}

	o.count = 10
	for i := 0; i < len(options); i++ {
		hasNext := i+1 < len(options)
		switch {
		case is(options[i], "match") && hasNext:
			i++
			o.pattern = shortened(options[i])
		case is(options[i], "count") && hasNext:
			i++
			n, err := parseInt(options[i])
			if err != nil {
				return o, err
			}
			if n < 1 {
				return o, errSyntax
			}
			o.count = int(min(n, maxScanCount))
		case is(options[i], "type") && hasNext && name == "scan":
			i++
			o.kind = string(bytes.ToLower(options[i]))
		case is(options[i], "novalues") && name == "hscan":
			o.noValues = true
		default:
			return o, errSyntax
		}
	}

	return o, nil
}

const maxScanCount = 100_000

// scanTimeout bounds one command that lists keys, or one step of FLUSHDB.
const scanTimeout = time.Minute

func scan(s *session, r request) error {
	o, err := parseScan(r.name, r.args[1], r.args[2:])
	if err != nil {
		return err
	}

	d := s.server
	ctx, cancel := context.WithTimeout(s.Context, scanTimeout)
	defer cancel()

	isCluster, err := d.scanner.isPartitioned(ctx)
	if err != nil {
		return err
	}

	from, err := s.resume(ctx, &o)
	if err != nil {
		return err
	}

	found, next, err := s.scan(from, &o, o.count)
	if err != nil {
		return err
	}

	var id cursor
	if next != nil {
		id = d.cursors.issue(next, isCluster)
	}

	s.Array(2)
	s.Text(strconv.FormatUint(uint64(id), 10))
	s.keyArray(found)
	return nil
}

// resume returns the position at which a SCAN continues. A node that has not cached the cursor must
// search for the position; see cursor. After a long search, resume raises o.count, so that a client
// which changes nodes at every step does not take quadratic time.
func (s *session) resume(ctx context.Context, o *scanOptions) (*scanPosition, error) {
	if o.cursor == 0 {
		return &scanPosition{}, nil
	}
	// All users share the cache, and anyone can compute the cursor of a key. Using a position that
	// the caller may not read would confirm that its key exists.
	d := s.server
	at := d.cursors.use(cursor(o.cursor))
	if at != nil && s.caller.AllowKey(frontend.Read, at.after[len(d.prefix):]) == nil {
		return at, nil
	}
	at, searched, err := d.scanner.locate(ctx, cursor(o.cursor), s.prefixOf(o))
	if searched > 10*o.count {
		o.count = min(searched, maxScanCount)
	}
	return at, err
}

// prefixOf returns the prefix that all matching keys have in the store.
func (s *session) prefixOf(o *scanOptions) []byte {
	if o.allDatabases {
		return s.server.prefix
	}
	return append(bytes.Clone(s.server.prefix), s.db.StoredKey(literalPrefix(o.pattern))...)
}

// scan visits up to limit keys (0 for all) after from, and returns those that match o. It reserves
// memory for them and for a reply that lists them.
func (s *session) scan(from *scanPosition, o *scanOptions, limit int) (found [][]byte,
	next *scanPosition, err error) {
	err = s.meter.Retry(s.Context, func() (err error) {
		s.meter.Begin()
		found, next, err = s.tryScan(from, o, limit)
		return err
	})
	s.meter.Data /= 2 // tryScan has counted each key twice, to reserve as much for the reply
	return found, next, err
}

// tryScan is one attempt of scan. When memory is short, it continues without keeping keys, to learn
// how much the next attempt needs.
func (s *session) tryScan(from *scanPosition, o *scanOptions, limit int) (found [][]byte,
	next *scanPosition, err error) {
	ctx, cancel := context.WithTimeout(s.Context, scanTimeout)
	defer cancel()

	d := s.server
	bytesRead := 0
	prefix, needsValues := s.prefixOf(o), o.kind != ""
	next, err = d.scanner.scan(ctx, from, prefix, limit, needsValues, func(key, value []byte) {
		key = key[len(d.prefix):]
		if !o.allDatabases {
			if !s.db.Contains(key) {
				return
			}
			key = s.db.ClientKey(key)
		}

		isWanted := o.matches(key) &&
			(o.kind == "" || o.kind == nameOfType(localtxn.Held{Value: value, Version: 1}))
		if isWanted && bytesRead <= maxListBytes {
			bytesRead += len(key) + 24
			if s.meter.Use(2 * (len(key) + keyOverhead)) {
				found = append(found, bytes.Clone(key))
			}
		}
	})

	if denied := s.authorizeListing(o.pattern); denied != nil { // revoked during the scan
		return nil, nil, denied
	}

	if err == nil && bytesRead > maxListBytes {
		err = errTooLarge
	}
	if err = cmp.Or(err, s.meter.Err()); err != nil {
		return nil, nil, err
	}
	return found, next, nil
}

// keyOverhead is the memory of a listed key besides its bytes.
const keyOverhead = 40

// keyArray writes the result of session.scan.
func (s *session) keyArray(keys [][]byte) {
	s.Array(len(keys))
	size := 0
	for _, key := range keys {
		size += len(key) + resp.BulkFraming
	}
	if !s.Grow(size) {
		return
	}
	for _, key := range keys {
		s.Bulk(key)
	}
}

// maxListBytes limits the total size of the keys that one command lists. tryScan adds 24 bytes for
// each key, so it also limits their number.
const maxListBytes = 64 << 20

func listKeys(s *session, r request) error {
	o := scanOptions{pattern: shortened(r.args[1])}
	found, _, err := s.scan(&scanPosition{}, &o, 0)
	if err != nil {
		return err
	}
	s.keyArray(found)
	return nil
}

func countKeys(s *session, _ request) error {
	ctx, cancel := context.WithTimeout(s.Context, scanTimeout)
	defer cancel()
	n := int64(0)
	_, err := s.server.scanner.scan(ctx, &scanPosition{}, s.prefixOf(&scanOptions{}), 0, false,
		func(key, _ []byte) {
			if s.db.Contains(key[len(s.server.prefix):]) {
				n++
			}
		})
	if err = cmp.Or(s.authorizeListing(nil), err); err == nil {
		s.Int(n)
	}
	return err
}

// isFlushSyntax reports whether args are valid arguments of a flush: SYNC, ASYNC or nothing.
func isFlushSyntax(args [][]byte) bool {
	if len(args) != 1 {
		return len(args) == 0
	}
	return is(args[0], "sync") || is(args[0], "async")
}

// flushKeys implements FLUSHDB and FLUSHALL by deleting keys in batches. In a cluster, if the keys
// do not fit in one batch, it first tries FlushByFloors. That needs no write for each key: it sets
// a floor in each partition, below which the keys with a prefix count as deleted; see package
// floor. Keys that are written concurrently may survive.
func flushKeys(s *session, r request) error {
	if !s.server.o.Flush {
		return refuse("ERR %s is disabled: start the node with --redis-flush to allow it",
			bytes.ToUpper(r.args[0]))
	}
	if !isFlushSyntax(r.args[1:]) {
		return errSyntax
	}
	if err := s.RefuseDeletes(); err != nil {
		return err
	}

	batchKeys := 1000
	hasBegun := false // some keys may have been deleted
	o := scanOptions{allDatabases: r.name == "flushall"}
	mayUseFloors := s.server.o.Cluster != nil
	for at := (&scanPosition{}); at != nil; {
		// Release the memory of the previous batch.
		s.Pipeline.Memory.Set(0)
		s.meter = memory.Meter{Reservation: s.Pipeline.Memory}
		keys, next, err := s.scan(at, &o, batchKeys)
		if errors.Is(err, budget.ErrExhausted) && batchKeys > 1 { // try again with fewer keys
			batchKeys /= 10
			continue
		}

		if err == nil && next != nil && mayUseFloors {
			mayUseFloors = false
			if err = s.authorize(&r); err == nil {
				hasBegun = true
				err = s.server.o.FlushByFloors(s.Context, s.db, o.allDatabases)
			}
			if err == nil {
				continue // with the keys that remain
			}
		}

		at = next
		for i := range keys {
			if !o.allDatabases {
				keys[i] = s.db.StoredKey(keys[i])
			}
		}

		if err == nil {
			err = s.authorize(&r)
		}
		if err == nil && len(keys) > 0 {
			hasBegun = true
			err = s.deleteSilently(keys)
		}
		s.noteFailure(err)
		if err != nil && hasBegun { // the cause alone might read as "not executed"
			return refuse("ERR outcome unknown: %s may have deleted only some keys, repeat it: %s",
				bytes.ToUpper(r.args[0]), formatError(err))
		}

		if err != nil {
			return err
		}
	}
	s.Status("OK")
	return nil
}

// deleteSilently deletes keys, not necessarily at once, and returns an error instead of replying.
func (s *session) deleteSilently(keys [][]byte) error {
	start := len(s.Out)
	defer func() { s.Out = s.Out[:start] }()

	del := *commands["del"]
	del.flags |= independent
	b := s.newBatch([]request{{&del, append([][]byte{[]byte(del.name)}, keys...)}})
	s.run(&b)
	switch reply, half := s.Out[start:], len(keys)/2; {
	case frontend.IsTooLarge(b.err) && half > 0:
		if err := s.deleteSilently(keys[:half]); err != nil {
			return err
		}
		return s.deleteSilently(keys[half:])
	case reply[0] == '-':
		return replyError(bytes.TrimSpace(reply[1:]))
	}
	return nil
}
