package door

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// Rules are what the commands of a turn need of it.
type Rules struct {
	IsLoose   bool // what was read may be replaced where there are no conditions
	IsAtOnce  bool // several keys have to change together
	IsOrdered bool // changes of what was read have to have an order
}

const (
	// readBytesMax bounds what a turn reads.
	readBytesMax = 64 << 20
	// fetchBytes are read at the same time.
	fetchBytes = 1 << 20
)

// Try runs do as an optimistic transaction on the keys of a cluster, or of a bucket that is not
// linearizable. Each write is conditional on the version that was read; after a conflict, do is
// called again from the beginning. The keys in first are prefetched concurrently.
//
// If a read fails, Try returns that error and writes nothing, whatever do made of the missing
// value. An error means that nothing was written unless IsInDoubt reports true for it.
func Try(ctx context.Context, s Store, r Rules, first [][]byte, do func(t Turn) error) error {
	t := try{ctx: ctx, store: s, keys: map[string]*tryKey{}, rules: r}
	t.fetch(first)
	for {
		isDone, err := false, t.run(do)
		if err == nil {
			isDone, err = t.commit()
		}
		if err != nil && t.hasWritten && !IsInDoubt(err) {
			return partlyApplied(err)
		}
		if isDone || err != nil {
			return err
		}
	}
}

// run calls do once and checks the writes that it buffered.
func (t *try) run(do func(t Turn) error) error {
	t.begin()
	err := do(t)
	if err = cmp.Or(t.readErr, err, t.Step()); err != nil {
		return err
	}
	if t.rules.IsOrdered && !t.isExact() {
		return client.ErrNotLinearizable
	}
	return t.check()
}

// try is a Turn of Try.
type try struct {
	ctx   context.Context
	store Store
	now   int64
	keys  map[string]*tryKey
	order []*tryKey // in which they were written
	rules Rules
	bytes int // that were read

	readErr    error // the first failed read; it fails the whole transaction
	hasWritten bool  // the store has accepted a write

	stepErr error  // fails only the current step
	undo    []undo // the writes of the current step
}

// undo is the buffered state of a key before a write.
type undo struct {
	k         *tryKey
	isWritten bool
	next      replication.Held
}

// tryKey is a key as a turn has read it, and what it makes of it.
type tryKey struct {
	key     []byte
	isRead  bool
	isExact bool // its bucket has conditions
	was     replication.Held
	context []byte

	isWritten bool
	next      replication.Held // Version 0: it is deleted
	isDone    bool             // the write is made: what follows is the same as before
}

func (t *try) Now() int64 { return t.now }

func (t *try) Fail(err error) { t.stepErr = cmp.Or(t.stepErr, err) }

func (t *try) Step() error {
	err := cmp.Or(t.readErr, t.stepErr)
	if err != nil {
		for _, u := range slices.Backward(t.undo) {
			if u.k.isWritten, u.k.next = u.isWritten, u.next; !u.isWritten {
				t.order = t.order[:len(t.order)-1]
			}
		}
	}
	t.stepErr, t.undo = nil, t.undo[:0]
	return err
}

func (t *try) begin() {
	t.now, t.order = time.Now().UnixMilli(), t.order[:0]
	for _, k := range t.keys {
		k.isWritten = false
	}
}

// isExact reports whether all keys that were read are in a bucket with conditions.
func (t *try) isExact() bool {
	for _, k := range t.keys {
		if k.isRead && !k.isExact {
			return false
		}
	}
	return true
}

func (t *try) at(key []byte) *tryKey {
	k := t.keys[string(key)]
	if k == nil {
		k = &tryKey{key: bytes.Clone(key)}
		t.keys[string(key)] = k
	}
	return k
}

// fetch reads several keys at the same time. What fails is read again, and so is what comes after
// many bytes.
func (t *try) fetch(keys [][]byte) {
	for len(keys) > 0 && t.bytes < fetchBytes {
		part := keys[:min(len(keys), AbreastMost)]
		keys = keys[len(part):]
		all, err := t.store.GetAll(t.ctx, part, client.ReadOptions{})
		if err != nil {
			return
		}
		for i := range all {
			k := t.at(part[i])
			k.read(&all[i])
			t.bytes += len(k.was.Value)
		}
	}
}

func (k *tryKey) read(v *client.Values) {
	k.isRead, k.context, k.was = true, v.Context, replication.Held{}
	_, k.isExact = wire.VersionOf(v.Context)
	if len(v.All) == 0 {
		return
	}
	k.was = replication.Held{Value: v.All[0], Version: max(v.Version, 1)}
	if v.Expires != nil && !v.Expires[0].IsZero() {
		k.was.Expires = v.Expires[0].UnixMilli()
	}
}

func (t *try) Get(key []byte) replication.Held {
	k := t.at(key)
	if k.isWritten {
		return k.next
	}
	if t.bytes > readBytesMax {
		t.readErr = cmp.Or(t.readErr, ErrTooMuch)
	}
	if t.readErr != nil {
		return replication.Held{}
	}
	if !k.isRead {
		v, err := t.store.Get(t.ctx, key, client.ReadOptions{})
		if err != nil {
			t.readErr = err
			return replication.Held{}
		}
		k.read(&v)
		t.bytes += len(k.was.Value)
	}
	if k.was.Expires > 0 && k.was.Expires <= t.now && !k.isDone {
		return replication.Held{}
	}
	return k.was
}

func (t *try) Has(key []byte) replication.Held {
	h := t.Get(key)
	h.Value = nil
	return h
}

func (t *try) Bytes() int { return t.bytes }

func (t *try) Put(key, value []byte, expires int64) {
	t.write(key, replication.Held{Value: value, Expires: expires, Version: 1})
}

func (t *try) Delete(key []byte) { t.write(key, replication.Held{}) }

func (t *try) write(key []byte, next replication.Held) {
	k := t.at(key)
	if !k.isWritten {
		t.order = append(t.order, k)
	}
	t.undo = append(t.undo, undo{k, k.isWritten, k.next})
	k.isWritten, k.next = true, next
}
