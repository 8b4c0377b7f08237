package standalone

import (
	"bytes"
	"encoding/binary"

	"kvd/lsm/kv"
	"kvd/replication/internal/cas"
	"kvd/replication/localtxn"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file buffers the writes of a Txn (txn.go), where its later reads find them, and adds them to
// a write batch when the transaction commits.

type txnWrite struct {
	key []byte
	storedState
	oldExpires int64     // expiry time of the replaced value, for the index
	reports    []*uint64 // see ReportVersion

	// Of several puts of one key, only the last needs to be committed; see txnreplace.go.
	replaces   int  // 1 + the index of the earlier step's put that this one makes obsolete, or 0
	isReplaced bool // a later put has made this one obsolete
}

func (w *txnWrite) size() int {
	const overhead = 128
	return len(w.key) + len(w.Value) + overhead
}

// Put sets the value of a key. expires is the expiry time in Unix milliseconds, or 0 for none. A
// time in the past deletes the key.
func (t *Txn) Put(key, value []byte, expires int64) {
	if expires > 0 && expires <= t.now {
		t.Delete(key)
		return
	}
	expires, isHidden := t.admitToCache(key, expires)
	if t.isDiskFull {
		t.checkFreeSpace(key, value)
	}
	t.keys.Add(key, len(value))

	// The version is assigned at commit. Until then, any value but 0 marks the key as present.
	held := localtxn.Held{Value: value, Expires: expires, Version: ^uint64(0)}
	w := txnWrite{key: key, storedState: storedState{held, isHidden}}
	if expires > 0 {
		w.oldExpires = t.expiryOf(key)
	}
	t.write(w)
}

// PutFor writes a value that expires after ttl milliseconds.
func (t *Txn) PutFor(key, value []byte, ttl int64) {
	t.Put(key, value, min(t.now+min(ttl, wire.MaxExpires), wire.MaxExpires))
}

// Delete deletes a key.
func (t *Txn) Delete(key []byte) { t.write(txnWrite{key: key, oldExpires: t.expiryOf(key)}) }

// ReportVersion makes the commit store in *dst the version of the value that the transaction has
// last put for key. It does nothing if there is no such value.
func (t *Txn) ReportVersion(key []byte, dst *uint64) {
	if w := t.written(key); w != nil && w.Version > 0 {
		w.reports = append(w.reports, dst)
	}
}

func (w *txnWrite) report(at cas.At) {
	for _, dst := range w.reports {
		*dst = uint64(at)
	}
}

func (t *Txn) write(w txnWrite) {
	switch {
	case t.err != nil:
		return
	case len(w.key) > kv.MaxKeyBytes:
		t.err = &kv.KeySizeError{Bytes: len(w.key)}
		return
	case len(w.Value) > kv.MaxValueBytes:
		t.err = &kv.ValueSizeError{Bytes: len(w.Value)}
		return
	}

	t.size += w.size()
	if t.size > maxTxnBytes {
		t.size -= w.size()
		t.err = &kv.BatchSizeError{Bytes: t.size + w.size()}
		return
	}
	if t.replace(&w) { // w has overwritten an earlier put of the key; see txnreplace.go
		return
	}

	t.writes = append(t.writes, w)
	if t.last != nil {
		t.last[string(w.key)] = len(t.writes) - 1
	}
}

// expiryOf returns the stored expiry time of a key's value. It ignores read errors other than
// ErrWouldBlock, so that a corrupt value can be overwritten. Step reports that the time is up.
func (t *Txn) expiryOf(key []byte) int64 {
	if w := t.written(key); w == nil && string(t.lastRead.key) == string(key) {
		return t.lastRead.expires
	}
	err := t.err
	end := t.readWithoutValue(key).Expires
	if t.err != localtxn.ErrWouldBlock {
		t.err = err
	}
	return end
}

// written returns the last write of a key, nil if there is none.
func (t *Txn) written(key []byte) *txnWrite {
	if i := t.indexOf(key); i >= 0 {
		return &t.writes[i]
	}
	return nil
}

// indexOf returns the index of the last write of a key, or -1.
func (t *Txn) indexOf(key []byte) int {
	const few = 16
	if len(t.writes) <= few {
		for i := len(t.writes) - 1; i >= 0; i-- {
			if string(t.writes[i].key) == string(key) {
				return i
			}
		}
		return -1
	}

	if t.last == nil {
		t.last = make(map[string]int)
		for i := range t.writes {
			t.last[string(t.writes[i].key)] = i
		}
	}

	if i, ok := t.last[string(key)]; ok {
		return i
	}
	return -1
}

// fill adds all writes of the transaction to the batch, in order.
func (t *Txn) fill(to *writeBatch) {
	for i := range t.writes {
		w := &t.writes[i]
		if w.isReplaced {
			continue
		}
		// A Version of 0 marks a delete, and any other a put. to.last is the version just assigned.
		if w.Version > 0 && w.Expires == 0 && w.oldExpires == 0 &&
			to.putWithoutExpiry(w.key, w.Value) {
			w.report(to.last)
			continue
		}

		// Of the old value, only the expiry time is needed, to update the expiry index.
		var old, next version.Object
		if w.oldExpires > 0 {
			old.Siblings = []version.Sibling{{Expires: uint64(w.oldExpires)}}
		}
		if w.Version > 0 {
			next.Siblings = []version.Sibling{{Value: w.Value, Expires: uint64(w.Expires),
				HidesExpiry: w.hidesExpiry}}
		}
		to.write(w.key, &old, &next)
		w.report(to.last)
	}
}

// putWithoutExpiry is a fast path of writeBatch.write for the common case in which neither the new
// nor the old value expires. It builds no version.Object. It returns false, and does nothing, for a
// key that is outside the bucket "atomic". It also does so for a key that has already been copied
// by a conversion of this node to a cluster member (convert.go), because the copy must be updated.
func (b *writeBatch) putWithoutExpiry(key, value []byte) bool {
	if !bytes.HasPrefix(key, versionedPrefix) || b.conv.needsCopy(key) {
		return false
	}
	b.check(key, value)
	b.absences.end(key) // the key loses the revision that it had while absent
	// The head of the object is its format, its version, and the expiry time 0; see versions.go.
	var buf [1 + 2*binary.MaxVarintLen64]byte
	head := binary.AppendUvarint(append(buf[:0], versionedFormat), uint64(b.next()))
	kv.PutUnder(b.b, objectKeyPrefix, key, binary.AppendUvarint(head, 0), value)
	return true
}
