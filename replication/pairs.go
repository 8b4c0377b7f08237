package replication

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/stats"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Pairs gives access to the user data in the database of a standalone node. The application ID of
// the database selects one of two layouts:
//
//   - The plain (legacy) layout stores keys and values unchanged. Databases created by earlier
//     versions or by other programs have it.
//   - The object layout stores objects in key order, and leaves key space for other records. A node
//     with this layout can be converted to a cluster.
//
// A cluster stores objects too. An object that was written without reading the previous one
// consists of only a value, and has a compact format:
//
//	'a' key   00 | value
//
// The byte 00 is also the success status of a response, so the stored bytes are the response to a
// get. The other object format is described in pairvalues.go.
type Pairs struct {
	db         *lsm.DB
	isObjects  bool
	free       func() (int64, error)     // NodeOptions.Free; nil: nobody knows
	requests   func() stats.RequestTimes // those of users; nil: there are none
	conversion conversion
	versions   versionState
	expired    atomic.Uint64   // objects that values were taken from, for they had ended
	watch      *stats.KeyWatch // of what users ask for
}

const (
	objectPrefix = 'a'
	blindFormat  = 0
)

// An object that was written blind is the answer to a get.
const _ = -uint(blindFormat ^ byte(wire.StatusOK))

var (
	objectKeyPrefix = []byte{objectPrefix}
	blindHead       = []byte{blindFormat}
)

// Options connect a store to the node that serves it.
type Options struct {
	// Free returns the free disk space in bytes. If it is nil, a conversion does not check the
	// space.
	Free func() (int64, error)
	// Requests returns the latencies of client requests, which throttle a conversion. It may be
	// nil.
	Requests func() stats.RequestTimes
	// Watch receives the keys of transactions. It may be nil if no transactions are run.
	Watch *stats.KeyWatch
}

// Open returns the store of the user data in db. If an internal record cannot be read, the writes
// that depend on it fail.
func Open(db *lsm.DB, o Options) *Pairs {
	p := &Pairs{db: db, isObjects: hasObjects(db), free: o.Free, requests: o.Requests,
		watch: o.Watch}
	if p.isObjects {
		p.conversion.load(db)
		p.versions.load(db)
	}
	return p
}

// keyBufferBytes is enough for most keys, on the stack of who looks one up.
const keyBufferBytes = 128

// AppendGetResponse appends the answer to a get of key. What is not there, and errors, leave dst as it was.
func (p *Pairs) AppendGetResponse(dst, key []byte) ([]byte, error) {
	if !p.isObjects {
		resp, err := p.db.GetTo(append(dst, byte(wire.StatusOK)), key)
		if err != nil {
			return dst, err
		}
		return resp, nil
	}
	var room [keyBufferBytes]byte
	resp, err := p.db.GetTo(dst, append(append(room[:0], objectPrefix), key...))
	isRead := err == nil || errors.Is(err, lsm.ErrNotFound)
	if isRead && p.IsVersioned(key) && !p.versions.isDurableObject(resp[len(dst):]) {
		err = cmp.Or(p.syncVersioned(), err)
	}
	if err != nil {
		return dst, err
	}
	if !isBlind(resp[len(dst):]) {
		return toGetResponse(resp, len(dst), key)
	}
	return resp, nil
}

// TryAppendGetResponse is AppendGetResponse, or done is false when that would wait for a disk.
func (p *Pairs) TryAppendGetResponse(dst, key []byte) (resp []byte, done bool, err error) {
	if !p.isObjects {
		return p.db.TryGet(append(dst, byte(wire.StatusOK)), key)
	}
	var room [keyBufferBytes]byte
	resp, done, err = p.db.TryGet(dst, append(append(room[:0], objectPrefix), key...))
	if done && p.IsVersioned(key) && !p.versions.isDurableObject(resp[len(dst):]) {
		return dst, false, nil
	}
	if done && err == nil && !isBlind(resp[len(dst):]) {
		resp, err = toGetResponse(resp, len(dst), key)
	}
	return resp, done, err
}

func isBlind(object []byte) bool { return len(object) > 0 && object[0] == blindFormat }

// toGetResponse makes the object behind at the answer to a get: the value that was written last, unless
// it has ended.
func toGetResponse(resp []byte, at int, key []byte) ([]byte, error) {
	o, err := decodeValues(resp[at:], key)
	if err != nil {
		return resp[:at], err
	}
	values := o.ValuesAt(time.Now().UnixMilli())
	if len(values) == 0 {
		return resp[:at], lsm.ErrNotFound
	}
	resp[at] = byte(wire.StatusOK)
	n := copy(resp[at+1:], values[0].Value) // which stands behind that
	return resp[:at+1+n], nil
}

// Get appends the value of key to dst, or fails with lsm.ErrNotFound.
func (p *Pairs) Get(dst, key []byte) ([]byte, error) {
	at := len(dst)
	answer, err := p.AppendGetResponse(dst, key)
	if err != nil {
		return dst, err
	}
	return append(answer[:at], answer[at+1:]...), nil
}

// Apply applies the writes of a batch atomically.
func (p *Pairs) Apply(b *lsm.Batch, d lsm.Durability) error {
	if !p.isObjects {
		return p.db.Apply(b, d)
	}
	if b.Err() != nil {
		return b.Err()
	}
	return p.write(context.Background(), userWrites{batch: b}, new(lsm.Batch), d)
}

// TryWrite applies the writes of r without making them durable. done is false if that would block,
// or if the writes need the checks of Write; nothing has been changed then.
func (p *Pairs) TryWrite(r *wire.Request) (done bool, err error) {
	b := batches.Get().(*lsm.Batch)
	defer batches.Put(b)
	b.Reset()
	return p.tryWrite(userWrites{request: r}, b)
}

// Write applies the writes of r atomically, with the durability that r requests.
func (p *Pairs) Write(ctx context.Context, r *wire.Request) error {
	b := batches.Get().(*lsm.Batch)
	b.Reset()
	err := p.write(ctx, userWrites{request: r}, b, r.Durability)
	if len(r.Key)+len(r.Value)+len(r.Ops) <= replica.MaxInlineBytes {
		batches.Put(b)
	}
	return err
}

// ExpiredCount returns the number of objects from which Sweep has purged expired values.
func (p *Pairs) ExpiredCount() uint64 { return p.expired.Load() }

// userWrites are those of a request or, without one, of a batch. An interface would have each
// request allocated.
type userWrites struct {
	request *wire.Request
	batch   *lsm.Batch
}

func (w userWrites) fill(to wire.Writes) {
	if w.request != nil {
		w.request.Fill(to)
		return
	}
	w.batch.Each(func(kind lsm.Kind, key, value []byte) bool {
		if kind == lsm.KindDelete {
			to.Delete(key)
		} else {
			to.Put(key, value)
		}
		return true
	})
}

type objectBatch struct{ b *lsm.Batch }

func (o objectBatch) Put(key, value []byte) { kv.PutUnder(o.b, objectKeyPrefix, key, blindHead, value) }
func (o objectBatch) Delete(key []byte)     { kv.DeleteUnder(o.b, objectKeyPrefix, key) }

// fill puts the writes into b as the database keeps them. The caller holds the lock of the growth.
func (p *Pairs) fill(w userWrites, b *lsm.Batch) error {
	if !p.conversion.enforceLimits && p.conversion.self == "" {
		w.fill(objectBatch{b})
		return nil
	}
	to := &convertingBatch{objectBatch: objectBatch{b}, g: &p.conversion}
	w.fill(to)
	return cmp.Or(p.conversion.err, to.err)
}

// tryWrite does writes, in the memory of b, without making them durable. done is false when that
// would have to wait, or fail.
func (p *Pairs) tryWrite(w userWrites, b *lsm.Batch) (done bool, err error) {
	if !p.isObjects {
		w.fill(b)
		return p.db.TryApply(b)
	}
	if p.hasVersionedKey(w) {
		return false, nil
	}
	if !p.conversion.mu.TryRLock() {
		return false, nil
	}
	defer p.conversion.mu.RUnlock()
	if p.fill(w, b) != nil {
		return false, nil
	}
	return p.db.TryApply(b)
}

// write does writes, in the memory of b.
func (p *Pairs) write(ctx context.Context, w userWrites, b *lsm.Batch, d lsm.Durability) error {
	if !p.isObjects {
		w.fill(b)
		return p.db.ApplyContext(ctx, b, d)
	}
	if p.hasVersionedKey(w) {
		return p.writeOrdered(ctx, w, b, d)
	}
	p.conversion.mu.RLock()
	err := p.fill(w, b)
	if err == nil {
		err = p.db.ApplyContext(ctx, b, lsm.NoSync)
	}
	p.conversion.mu.RUnlock()
	if err != nil {
		return err
	}
	return Sync(p.db, d) // a page of the growth need not wait for a sync
}

// Sync makes what was applied as durable as d says.
func Sync(db *lsm.DB, d lsm.Durability) error {
	if d == lsm.NoSync {
		return nil
	}
	err := db.Apply(barrier, d)
	if err != nil && !errors.Is(err, lsm.ErrInDoubt) { // it speaks of the barrier
		err = fmt.Errorf("%w: %w", lsm.ErrInDoubt, err)
	}
	return err
}

// Compact compacts the pairs in [lower, upper) into the bottom level.
func (p *Pairs) Compact(ctx context.Context, lower, upper []byte) error {
	if lower == nil && upper == nil {
		return p.db.Compact(ctx, nil, nil)
	}
	return p.db.Compact(ctx, p.lower(lower), p.upper(upper))
}

// The bounds of the engine for those of a user.
func (p *Pairs) lower(key []byte) []byte {
	if !p.isObjects {
		return key
	}
	return append([]byte{objectPrefix}, key...)
}

func (p *Pairs) upper(key []byte) []byte {
	if !p.isObjects || key != nil {
		return p.lower(key)
	}
	return []byte{objectPrefix + 1}
}

// Iter returns an iterator over a snapshot of the pairs in [lower, upper). A nil bound means
// unbounded.
func (p *Pairs) Iter(lower, upper []byte) *PairIter {
	return p.IterAt(lower, upper, time.Now().UnixMilli())
}

// IterAt shows what has not ended by a time of day, in ms since 1970: at 0 nothing has.
func (p *Pairs) IterAt(lower, upper []byte, now int64) *PairIter {
	it := &PairIter{now: now,
		it: p.db.NewIter(lsm.IterOptions{Lower: p.lower(lower), Upper: p.upper(upper)})}
	if p.isObjects {
		it.head = 1
	}
	return it
}

// Last returns the greatest key, or nil if there is none. A key whose value has expired counts
// until it is purged.
func (p *Pairs) Last() (key []byte, err error) {
	it := p.IterAt(nil, nil, 0)
	for ok := it.it.Last(); ok && key == nil; ok = it.it.Prev() {
		if it.hasValue() {
			key = bytes.Clone(it.Key())
		}
	}
	return key, it.Close()
}

// HasObjectLayout reports whether the layout allows converting the node to a cluster.
func (p *Pairs) HasObjectLayout() bool { return p.isObjects }

// PairIter is a forward iterator. Key and Value are valid until the next call to Next.
type PairIter struct {
	it     *lsm.Iter
	head   int // bytes before a key and before a value
	began  bool
	now    int64             // what has ended by then is not there
	value  []byte            // that was written last
	values []version.Sibling // all, unless it was written blind
	err    error
}

// Next advances to the next pair. After it returns false, Close reports any error.
func (i *PairIter) Next() bool {
	for {
		ok := false
		if i.began {
			ok = i.it.Next()
		} else {
			i.began, ok = true, i.it.First()
		}
		if !ok || i.hasValue() {
			return ok
		}
		if i.err != nil {
			return false
		}
	}
}

// hasValue reads the object here, and reports whether it has a value.
func (i *PairIter) hasValue() bool {
	object := i.it.Value()
	if i.head == 0 || isBlind(object) {
		i.value, i.values = object[i.head:], nil
		return true
	}
	o, err := decodeValues(object, i.Key())
	if i.values, i.err = o.ValuesAt(i.now), err; len(i.values) == 0 {
		return false
	}
	i.value = i.values[0].Value
	return true
}

func (i *PairIter) Key() []byte { return i.it.Key()[i.head:] }

// Value returns the value that was written last.
func (i *PairIter) Value() []byte { return i.value }

// Values returns all values with their expiry times, the most recently written first.
func (i *PairIter) Values() []version.Sibling {
	if i.values != nil {
		return i.values
	}
	return []version.Sibling{{Value: i.value}}
}

// ValueBytes is the size of all values.
func (i *PairIter) ValueBytes() int {
	if i.values == nil {
		return len(i.value)
	}
	all := version.Object{Siblings: i.values}
	return all.SiblingsBytes()
}

// Close releases the iterator and returns the error that ended the iteration, if any.
func (i *PairIter) Close() error { return errors.Join(i.err, i.it.Err(), i.it.Close()) }

// EngineKey returns the storage key of a user key in a standalone node's database that has the
// application ID id.
func EngineKey(id lsm.ApplicationID, key []byte) []byte {
	if id&^lsm.ApplicationOnly != objectsID {
		return key
	}
	return append([]byte{objectPrefix}, key...)
}

// UserPair returns the user key and value in an entry of a standalone node's database. It returns
// any other entry unchanged.
func UserPair(id lsm.ApplicationID, key, value []byte) (k, v []byte) {
	if id&^lsm.ApplicationOnly != objectsID || len(key) == 0 || key[0] != objectPrefix {
		return key, value
	}
	if o, err := decodeValues(value, nil); err == nil {
		value = o.Siblings[0].Value
	}
	return key[1:], value
}
