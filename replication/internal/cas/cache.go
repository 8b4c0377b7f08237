package cas

import "bytes"

// This file is the leader's cache of records. A key is active while it has pending work, and its
// state is then an activeKey (leaderkey.go) in Leader.keys. When the work is done, the key is
// released, and its record moves to Leader.cache. The next request for the key then needs no Learn,
// the round trip that reads the record from the acceptors. A cached record remains current during
// the round, because only the leader proposes in it. Leader.spare keeps released activeKeys for
// reuse.

// cachedKey is the current record of an idle key. It owns the memory of the value.
type cachedKey struct {
	name string // the key in Leader.cache, so that activating it allocates no new string
	rec  Record
}

const (
	maxCacheBytes      = 64 << 10 // total size of the keys and values in Leader.cache
	maxCacheEntryBytes = 4 << 10  // size of one key and its value
	cacheEntryOverhead = 160      // memory of an entry, apart from its key and value
)

// activate returns the state of a key. It creates the state if necessary, from the cache if
// possible.
func (l *Leader) activate(name []byte) *activeKey {
	k := l.keys[string(name)]
	if k != nil {
		return k
	}

	if last := len(l.spare) - 1; last >= 0 {
		k = l.spare[last]
		l.spare = l.spare[:last]
	} else {
		k = new(activeKey)
	}

	if cached, ok := l.uncache(name); ok {
		k.name = cached.name
		k.state = known
		k.rec = cached.rec
	} else {
		k.name = string(name)
	}

	if l.keys == nil {
		l.keys = make(map[string]*activeKey)
	}
	l.keys[k.name] = k
	return k
}

// releaseIfIdle discards the state of a key without pending work and caches its record. It does
// nothing if k has been released already. The next call of activate may reuse k for another key.
//
// A Learn that no request waits for is abandoned. Its resends would keep reading large values, for
// which nobody has reserved memory.
func (l *Leader) releaseIfIdle(k *activeKey) {
	if k.state == accepting || k.hasWork() || l.keys[k.name] != k {
		return
	}

	delete(l.keys, k.name)
	if k.state == known {
		l.cacheRecord(k)
	}

	if len(l.spare) < maxSpareKeys {
		*k = activeKey{queue: emptied(k.queue), responded: k.responded[:0], votes: k.votes[:0],
			notes: k.notes[:0]}
		if cap(k.notes) > maxSpareNoteBytes {
			k.notes = nil
		}
		l.spare = append(l.spare, k)
	}
}

// cacheRecord caches the current record of k. The cache is simply cleared when it is full, because
// any record can be learned again from the acceptors.
func (l *Leader) cacheRecord(k *activeKey) {
	size := len(k.name) + len(k.rec.Value)
	if size > maxCacheEntryBytes || l.CacheLimit < 0 {
		return
	}

	l.cacheBytes += size
	isOverLimit := l.CacheLimit > 0 && l.cacheBytes+len(l.cache)*cacheEntryOverhead > l.CacheLimit
	if l.cacheBytes > maxCacheBytes || isOverLimit || l.cache == nil {
		l.cache = make(map[string]cachedKey)
		l.cacheBytes = size
	}

	rec := k.rec
	if k.borrowsValue { // the value may be part of a larger request, which it would keep in memory
		rec.Value = bytes.Clone(rec.Value)
	}
	l.cache[k.name] = cachedKey{k.name, rec}
}

// uncache removes a key from the cache, and returns its entry.
func (l *Leader) uncache(name []byte) (c cachedKey, ok bool) {
	if c, ok = l.cache[string(name)]; ok {
		delete(l.cache, c.name)
		l.cacheBytes -= len(name) + len(c.rec.Value)
	}
	return c, ok
}

func (l *Leader) clearCache() {
	l.cache = nil
	l.cacheBytes = 0
}

// NotePromise tells the Leader which round the local acceptor has promised. If that is a later
// round, there may be a new leader, and NotePromise discards the cached records. With a cached
// record, a write would be proposed at once, and would fail with ErrRoundEnded. Without one, it
// begins with a Learn, which finds the new leader before anything is proposed, so the write can be
// forwarded there. Keys that a transaction has locked keep their records, but only until the commit
// record is cleared.
func (l *Leader) NotePromise(promised uint64) {
	if promised > l.Round {
		l.clearCache()
	}
}
