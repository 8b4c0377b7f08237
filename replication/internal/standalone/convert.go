package standalone

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/kv"
	"kvd/replication/fields"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/stats"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A node by itself becomes the first of a cluster while it serves. A pass copies its objects, in
// the order of their keys, to the partitions that they belong to. Until it is through, and the node
// has stopped as one by itself, nobody reads the copies.
//
// The pass has a cursor, the last key that it has copied, in a record of the database:
//
//	'm' 'c'   the id of the node as a field, the course of the pass, the cursor as a field
//
// Invariants: of each key up to the cursor there is a copy if and only if there is an object, with
// the same value; there is no copy of any other key. Each batch keeps that. So a crash, whenever it
// comes, leaves nothing to compare or to undo: the pass goes on from its cursor. One that is given
// up goes back to where it began, by the same invariants.
//
// All copies have the same dots, although their values may change: nobody has seen any of them. The
// node's first life in the cluster comes after FirstIncarnation, and gives out others. Values that
// end keep their time, and their entries in the index.
type conversion struct {
	starting sync.Mutex // held while it is found out whether the node can grow

	mu     sync.RWMutex // held for a write of a user, locked for a page of the pass
	copied atomic.Int64 // pairs, since the start
	moved  atomic.Int64 // bytes that the pass has written, and not yet paid for

	// Under mu.
	enforceLimits bool  // pairs that a cluster cannot keep are refused
	err           error // why there are no writes
	self          ring.NodeID
	phase         phase
	cursor        []byte // the last key that is copied
	head          []byte // of a copy, up to the length of its value
}

// phase is where a pass is going.
type phase byte

const (
	copying     phase = iota
	allCopied         // also what is written behind the cursor
	rollingBack       // the pass was given up, and removes its copies, the last one first
	numPhases
)

const (
	FirstIncarnation = 1
	// Of a page of the pass: writes wait for it.
	maxPagePairs = 256
	maxPageBytes = 64 << 10
)

var ConversionKey = []byte{replica.MetaPrefix, 'c'}

// load takes up a pass that was begun. If its record cannot be read there are no writes: copies
// might miss them.
func (g *conversion) load(db *lsm.DB) {
	b, err := db.Get(ConversionKey)
	if errors.Is(err, lsm.ErrNotFound) {
		return
	}
	d := fields.Decoder{Rest: b}
	self := ring.NodeID(d.Field())
	g.phase = phase(d.Byte())
	g.cursor = bytes.Clone(d.Field())
	if err == nil && (d.Reason != "" || len(d.Rest) > 0 || self == "" || g.phase >= numPhases) {
		err = fmt.Errorf("cannot decode the progress record of the conversion to a cluster: %x", b)
	}
	g.begin(self)
	g.err, g.enforceLimits = err, g.phase != rollingBack
}

func (g *conversion) begin(self ring.NodeID) {
	g.self = self
	dot := version.Dot{Actor: version.MakeActor(self.Number(), FirstIncarnation), Seq: 1}
	// The stamp is below that of any write in the cluster.
	empty := version.Object{}.Update(nil, version.Sibling{Dot: dot, Stamp: 1}, version.KeepSiblings)
	encoded := empty.AppendTo(nil)
	g.head = encoded[:len(encoded)-1] // the last byte is the length of the value
}

func (g *conversion) record() []byte {
	b := append(fields.AppendField(nil, []byte(g.self)), byte(g.phase))
	return fields.AppendField(b, g.cursor)
}

// has reports whether a copy of key is to be kept.
func (g *conversion) has(key []byte) bool {
	return g.self != "" && (g.phase == allCopied ||
		len(g.cursor) > 0 && bytes.Compare(key, g.cursor) <= 0)
}

// copyTo puts the copy of a pair into b.
func (g *conversion) copyTo(b *lsm.Batch, key, value []byte) {
	if bytes.HasPrefix(key, versionedPrefix) {
		copyVersioned(b, key, []version.Sibling{{Value: value}})
		return
	}
	var under [replica.DataHeadBytes]byte
	var head [kv.ValueRoom]byte
	kv.PutUnder(b, replica.AppendDataKey(under[:0], ring.PartitionOf(key), nil), key,
		binary.AppendUvarint(append(head[:0], g.head...), uint64(len(value))<<1), value)
}

// copyValues puts the copy of an object into b that was not written blind.
func (g *conversion) copyValues(b *lsm.Batch, key []byte, values []version.Sibling) {
	if bytes.HasPrefix(key, versionedPrefix) {
		copyVersioned(b, key, values)
		return
	}
	actor := version.MakeActor(g.self.Number(), FirstIncarnation)
	o := version.Object{}
	for i, v := range values { // the last one first
		v.Dot, v.Stamp = version.Dot{Actor: actor, Seq: uint64(i + 1)}, version.Stamp(len(values)-i)
		o = o.Update(nil, v, version.KeepSiblings)
	}
	kv.PutUnder(b, replica.AppendDataKey(nil, ring.PartitionOf(key), nil), key, nil,
		o.AppendTo(nil))
}

// convertingBatch takes the writes of users: the objects and the copies.
type convertingBatch struct {
	objectBatch
	g   *conversion
	err error // the first pair that a cluster cannot keep
}

func (b *convertingBatch) check(key, value []byte) {
	if b.g.enforceLimits && b.err == nil {
		b.err = checkPair(key, value)
	}
}

func (b *convertingBatch) Put(key, value []byte) {
	b.check(key, value)
	b.objectBatch.Put(key, value)
	if b.g.has(key) {
		b.g.copyTo(b.b, key, value)
	}
}

func (b *convertingBatch) Delete(key []byte) {
	b.objectBatch.Delete(key)
	if b.g.has(key) {
		kv.DeleteUnder(b.b, replica.AppendDataKey(nil, ring.PartitionOf(key), nil), key)
	}
}

// StartConversion starts converting the database to that of the cluster member self. From then on,
// writes that exceed the size limits of a cluster are rejected. If existing pairs exceed them,
// StartConversion returns a *TooLargeError and changes nothing. It is idempotent.
func (s *Store) StartConversion(ctx context.Context, self ring.NodeID) error {
	g := &s.conversion
	if !s.isObjects {
		return errors.New("cannot convert to a cluster: the database has the legacy layout")
	}
	g.starting.Lock()
	defer g.starting.Unlock()
	g.mu.Lock()
	has, isCopying, unreadable := g.self, g.enforceLimits, cmp.Or(g.err, s.versions.err)
	if has == "" || has == self {
		g.enforceLimits = true
	}
	g.mu.Unlock()
	switch {
	case unreadable != nil:
		return unreadable
	case has != "" && has != self:
		return &replica.IdentityError{"node", string(has), "node " + string(self)}
	case isCopying:
		return nil
	}
	err := s.CheckConversion(ctx)
	g.mu.Lock()
	defer g.mu.Unlock()
	if err == nil {
		err = s.setPhase(self, copying)
	}
	g.enforceLimits = err == nil
	return err
}

// setPhase has the pass take another course from its cursor on. The caller holds the lock.
func (s *Store) setPhase(self ring.NodeID, to phase) error {
	g := &s.conversion
	wasSelf, was := g.self, g.phase
	g.begin(self)
	g.phase = to
	err := s.db.Put(ConversionKey, g.record(), lsm.Sync)
	if err != nil {
		g.self, g.phase = wasSelf, was // the next page says so in the record
	}
	return err
}

// Convert copies the data to the cluster layout, resuming where it last stopped. It returns true
// when all data is copied, and false when the conversion was aborted and the copies are deleted.
func (s *Store) Convert(ctx context.Context) (isGrown bool, err error) {
	pace := s.newCopyThrottle()
	for {
		began := time.Now()
		n, err := s.ConvertPage(ctx)
		switch {
		case err != nil || ctx.Err() != nil:
			return false, errors.Join(err, ctx.Err())
		case n == 0:
			return s.isCopied(), s.db.Apply(barrier, lsm.Sync)
		}
		s.conversion.copied.Add(int64(n))
		pace.pause(ctx, began, int(s.conversion.moved.Swap(0)))
	}
}

// copyThrottle leaves users half of the time and, as long as they ask for anything, as much more as
// their requests need.
type copyThrottle struct {
	throttle stats.Throttle
	start    time.Time
	requests func() stats.RequestTimes
}

func (s *Store) newCopyThrottle() *copyThrottle {
	r := &copyThrottle{start: time.Now(), requests: s.requests}
	if r.requests != nil {
		r.throttle.IgnoreEarlier(r.requests())
	}
	return r
}

// pause is called after each page, of which the writing began then.
func (r *copyThrottle) pause(ctx context.Context, began time.Time, bytes int) {
	for isLonger := true; isLonger && ctx.Err() == nil; { // by a second in which nothing moves
		now := time.Now()
		since := now.Sub(r.start)
		pause := now.Sub(began)
		if r.requests != nil {
			r.throttle.ChargeTransfer(since, bytes)
			if r.throttle.IsNewSecond(now.UnixMilli()) {
				r.throttle.Update(since, now.UnixMilli(), r.requests())
			}
			pause = max(pause, r.throttle.Delay(since))
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		}
		isLonger, began, bytes = r.throttle.IsPaused(), time.Now(), 0
	}
}

// IsConverting reports whether the node is to become one of a cluster.
func (s *Store) IsConverting() bool {
	s.conversion.mu.RLock()
	defer s.conversion.mu.RUnlock()
	return s.conversion.self != "" && s.conversion.phase != rollingBack
}

func (s *Store) isCopied() bool {
	s.conversion.mu.RLock()
	defer s.conversion.mu.RUnlock()
	return s.conversion.self != "" && s.conversion.phase == allCopied
}

// ConvertPage takes the pass one page on, and returns how many pairs that was, less than 0 on its
// way back. If the engine has the page wait, then it has writes of users wait, too.
func (s *Store) ConvertPage(ctx context.Context) (pairs int, err error) {
	g := &s.conversion
	g.mu.Lock()
	defer g.mu.Unlock()
	switch {
	case g.err != nil:
		return 0, g.err
	case g.self == "" || g.phase == allCopied:
		return 0, nil
	case g.phase == rollingBack:
		return s.rollBackPage(ctx)
	}
	if err := s.checkDiskSpace(0); err != nil {
		return 0, err
	}
	var from []byte
	if len(g.cursor) > 0 {
		from = append(bytes.Clone(g.cursor), 0)
	}
	var b lsm.Batch
	was := g.cursor
	it := s.IterAt(from, nil, 0) // also what has ended: a clock may be wrong, and mended soon
	for pairs < maxPagePairs && b.Bytes() < maxPageBytes && it.Next() {
		if it.values != nil {
			g.copyValues(&b, it.Key(), it.values)
		} else {
			g.copyTo(&b, it.Key(), it.Value())
		}
		g.cursor = append(g.cursor[:0:0], it.Key()...)
		pairs++
	}
	if err := it.Close(); err != nil {
		g.cursor = was
		return 0, err
	}
	if pairs == 0 {
		g.phase = allCopied
	}
	b.Put(ConversionKey, g.record())
	g.moved.Add(int64(b.Bytes()))
	if err = s.db.ApplyContext(ctx, &b, lsm.NoSync); err != nil && !errors.Is(err, lsm.ErrInDoubt) {
		g.cursor, g.phase = was, copying
	}
	return pairs, err
}

// CopiedCount returns the number of pairs that Grow has copied, less those it has deleted again.
func (s *Store) CopiedCount() int64 { return s.conversion.copied.Load() }

// HasCopy reports whether the conversion maintains a copy of key in the cluster layout.
func (s *Store) HasCopy(key []byte) bool {
	s.conversion.mu.RLock()
	defer s.conversion.mu.RUnlock()
	return s.conversion.has(key)
}

// FinishConversion turns the database into that of the cluster member self, after all data has been
// copied. bootstrap returns the encoded first value of the topology register; its argument expiry
// says whether the expiry index has entries. The caller must not write to the database during the
// call, or use s afterward.
func (s *Store) FinishConversion(self ring.NodeID, placement *ring.Placement,
	bootstrap func(db *lsm.DB, expiry bool) ([]byte, error)) error {
	if g := &s.conversion; !s.isCopied() || g.self != self {
		return fmt.Errorf("the database has not been converted for cluster member %s", self)
	}
	expiry := hasKeys(s.db, []byte{replica.ExpiryPrefix}, []byte{replica.ExpiryPrefix + 1})
	if err := cmp.Or(s.versions.err, s.recopyVersioned()); err != nil {
		return err
	}
	topology, err := bootstrap(s.db, expiry)
	if err != nil {
		return err
	}
	store := replica.EngineStore{DB: s.db}
	if err := replica.ClaimPlacement(store, placement); err != nil {
		return err
	}
	if err := replica.SaveTopology(store, topology, false); err != nil {
		return err
	}
	var b lsm.Batch
	b.Put(replica.IdentityKey, []byte(self))
	b.Put(replica.IncarnationKey, binary.BigEndian.AppendUint32(nil, FirstIncarnation))
	s.promiseRounds(&b)
	if err := replica.ApplySynced(store, &b); err != nil {
		return err
	}
	return s.db.SetApplicationID(memberID) // what was before counts up to here
}

// DropConverted removes what a node of a cluster still has of the time when it was by itself, also
// where a salvage has brought it back. The tables of these objects go unread.
func DropConverted(ctx context.Context, db *lsm.DB) error {
	isLeft, err := replica.HasKey(replica.EngineStore{DB: db}, ConversionKey)
	if !isLeft && !hasKeys(db, objectKeyPrefix, replica.PrefixEnd(objectKeyPrefix)) {
		return err
	}
	var b lsm.Batch
	b.DeleteRange(objectKeyPrefix, replica.PrefixEnd(objectKeyPrefix))
	b.Delete(replica.RoundKey)
	b.Delete(ConversionKey)
	if err := db.ApplyContext(ctx, &b, lsm.NoSync); err != nil {
		return err
	}
	return db.Flush() // else their room is free only when the memtable is full
}

// MemberID returns the member ID that the standalone node will have after its conversion to a
// cluster, or "" if no conversion was requested.
func (s *Store) MemberID() ring.NodeID {
	s.conversion.mu.RLock()
	defer s.conversion.mu.RUnlock()
	return s.conversion.self
}
