package redis

import (
	"bytes"
	"cmp"
	"slices"
	"strconv"

	"github.com/cespare/xxhash/v2"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/script"
)

// This file implements KEYS and SCAN for scripts. They see one state of the database, with the
// script's own writes. That is possible only if the database is on one partition; see
// frontend.GuardOf. In a scriptHost (scripthost.go), outer is the call of the EVAL, and inner that
// of the command that the script has sent.

const (
	// maxScriptKeys limits the keys that one command of a script examines.
	maxScriptKeys = 100_000
	// minScriptScan is the smallest COUNT of a step of SCAN. Each step examines all matching keys,
	// so small steps would be slow. It is below the limit of the Lua function unpack, so that a
	// script can still unpack the keys of one step.
	minScriptScan = 5000

	errScriptListing replyError = "ERR KEYS and SCAN are not allowed from a script in this " +
		"database: " + onePartitionAdvice
	errScriptKeys limitError = "a script can list at most 100,000 keys: use a pattern with " +
		"a longer literal prefix, or use SCAN outside of a script; nothing was written"
)

// listKeys executes KEYS or SCAN.
func (h *scriptHost) listKeys(r *request) error {
	if !h.db.IsOnePartition() {
		return errScriptListing
	}

	// A listing may read from disk, which should not happen in a native transaction, one that holds
	// the lock of a standalone node. ErrSlow makes the script start again without the lock; see
	// batch.finishSlowScript.
	if frontend.IsNative(h.outer.Txn) && !h.outer.scriptMayBlock {
		return script.ErrSlow
	}
	if r.name == "keys" {
		// shortened (glob.go) removes redundant wildcards from the pattern.
		keys, err := h.matchingKeys(&scanOptions{pattern: shortened(r.args[1])})
		h.inner.bulkArray(keys)
		return err
	}

	o, err := parseScan(r.name, r.args[1], r.args[2:])
	if err != nil {
		return err
	}

	keys, err := h.matchingKeys(&o)
	if err != nil {
		return err
	}

	keys, next := scanStep(keys, cursor(o.cursor), max(o.count, minScriptScan))
	keys = slices.DeleteFunc(keys, func(key []byte) bool {
		return o.kind != "" && o.kind != nameOfType(h.inner.Metered.Get(h.storedKey(key)))
	})
	h.reply.Array(2)
	h.reply.Text(strconv.FormatUint(uint64(next), 10))
	h.inner.bulkArray(keys)
	return nil
}

func (h *scriptHost) storedKey(key []byte) []byte {
	return slices.Concat(h.outer.prefix, h.db.StoredKey(key))
}

// matchingKeys returns the keys that match the pattern of o, as the client names them.
func (h *scriptHost) matchingKeys(o *scanOptions) (keys [][]byte, err error) {
	prefix := h.storedKey(literalPrefix(o.pattern))
	// Grants are prefixes, so a user who may read the prefix itself may read every key with it.
	if err := h.outer.user.AllowKey(frontend.Read, prefix); err != nil {
		return nil, denial(err, errNoListPermission)
	}

	pattern := h.inner.matcherOf(o.pattern)
	examined := 0
	h.txn.Keys(prefix, func(key []byte) bool {
		examined++
		if examined > maxScriptKeys {
			err = errScriptKeys
			return false
		}
		key = h.db.ClientKey(key[len(h.outer.prefix):])
		if pattern.matches(key) {
			// The overhead counts twice: for this list, and for the one that scanStep builds.
			err = h.inner.reserveFor(1, len(key)+2*keyOverhead)
			keys = append(keys, bytes.Clone(key))
		}
		return err == nil && pattern.err == nil
	})

	if err = cmp.Or(err, pattern.err); err != nil {
		return nil, err
	}
	return keys, nil
}

// scanStep returns about count keys that follow a cursor, and the next cursor. The cursors of
// scripts are positions in the order of the hashes of the keys, so they need no state, and a scan
// can continue in a later script. They are below standaloneCursors, and thus distinct from the
// cursors of a SCAN outside a script (cursor.go). Given such a cursor, scanStep starts from the
// beginning.
func scanStep(keys [][]byte, from cursor, count int) (step [][]byte, next cursor) {
	type placed struct {
		position cursor
		key      []byte
	}

	var rest []placed
	for _, key := range keys {
		position := cursor(xxhash.Sum64(key)) % standaloneCursors
		if position >= from || from >= standaloneCursors {
			rest = append(rest, placed{position, key})
		}
	}

	slices.SortFunc(rest, func(a, b placed) int { return cmp.Compare(a.position, b.position) })
	for i, p := range rest {
		if i >= count && p.position != rest[i-1].position {
			return step, p.position
		}
		step = append(step, p.key)
	}
	return step, 0
}
