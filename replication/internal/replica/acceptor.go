package replica

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// What a replica does as an owner of the keys in linearizable buckets: see package cas. A record is
// an object like any other, and what the owner has promised is kept for each partition:
//
//	'm' 'o' partition u16   disk u64, pledge
//
// Numbers are big endian. Disk is the number of that on which it was promised: one that was put
// back from a copy has forgotten what it promised later, so it does not vote.
var promisePrefix = []byte{MetaPrefix, 'o'}

func PromiseKey(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16(slices.Clone(promisePrefix), uint16(part))
}

// acceptor is what a replica has in memory of the registers of a partition. pledge is read and
// changed under the lock of the partition, the rest is for the core.
type acceptor struct {
	promise  cas.Pledge
	disk     uint64        // of the pledge
	promised atomic.Uint64 // the round of the pledge
	holder   atomic.Uint64 // its holder
	synced   atomic.Uint64 // the last round whose promise is known to be durable
	gen      atomic.Uint64 // that of the pledge
	canVote  atomic.Bool
}

func (o *acceptor) set(p cas.Pledge) {
	o.promise = p
	o.promised.Store(p.Promised)
	o.holder.Store(uint64(p.Holder))
	o.gen.Store(p.Gen)
	o.canVote.Store(p.Whole)
}

// markDurable notes that a promise is durable.
func (o *acceptor) markDurable(round uint64) {
	for {
		last := o.synced.Load()
		if last >= round || o.synced.CompareAndSwap(last, round) {
			return
		}
	}
}

// loadPromises reads what a life before has promised, which is durable.
func (r *Replica) loadPromises() error {
	it := r.store.Iter(promisePrefix, PrefixEnd(promisePrefix))
	for it.Next() {
		key, b := it.Key()[len(promisePrefix):], it.Value()
		if len(key) != 2 || len(b) < DiskIDBytes ||
			binary.BigEndian.Uint16(key) >= ring.Partitions {
			damaged := errors.New("the Paxos promises stored on this node are corrupt")
			return errors.Join(damaged, it.Close())
		}
		p, err := cas.DecodePledge(b[DiskIDBytes:])
		if err != nil {
			return errors.Join(err, it.Close())
		}
		o := &r.parts[binary.BigEndian.Uint16(key)].acceptor
		o.disk = binary.BigEndian.Uint64(b)
		o.set(p)
		o.synced.Store(p.Promised)
	}
	return it.Close()
}

// SetDisk is told the number of the disk, before any work.
func (r *Replica) SetDisk(disk uint64) {
	r.disk = disk
	for part := range r.parts {
		if o := &r.parts[part].acceptor; o.disk != disk {
			o.disk = disk
			o.promise.Whole = false
			o.set(o.promise)
		}
	}
}

func (r *Replica) putPromise(b *lsm.Batch, part ring.Partition, p *cas.Pledge) {
	b.Put(PromiseKey(part), p.AppendTo(binary.BigEndian.AppendUint64(nil, r.disk)))
}

// PaxosRequest is what a holder asks this owner, and its answer.
type PaxosRequest struct {
	Request, Response cas.Message
	NeedsSync         bool // the answer has to wait until everything before it is durable
}

// RecordOf takes the object of a key apart.
func RecordOf(o version.Object, key []byte) (cas.Record, error) {
	rec, ok := cas.RecordOf(o)
	if !ok {
		return rec, &version.ObjectError{Reason: fmt.Sprintf("key %q does not hold a record of a "+
			"linearizable bucket", key)}
	}
	return rec, nil
}

// answerLeader answers a holder. What binds is in the store then, and has to be durable before the
// answer goes out; what a promise says of earlier records only as long as the promise is not.
func (r *Replica) answerLeader(w *Work) (sync bool, err error) {
	p := &r.parts[w.Part]
	if err := r.lockFor(p, w); err != nil {
		return false, err
	}
	defer p.mu.Unlock()
	if w.Stamp < p.fence.Load() {
		return false, ErrStale
	}
	m := &w.Question.Request
	var old version.Object
	var have cas.Record
	if len(w.Key) > 0 {
		if r.Policy(w.Key) != version.Linearizable {
			return false, ErrBucketClosed // the question is from before the bucket was changed
		}
		if old, _, err = r.readFor(w, w.Key); err == nil {
			have, err = RecordOf(old, w.Key)
		}
		if err != nil {
			return false, err
		}
	}
	pledge := p.acceptor.promise
	answer, next, isBinding := pledge.Answer(m, have)
	var b lsm.Batch
	if isBinding && pledge != p.acceptor.promise {
		r.putPromise(&b, w.Part, &pledge)
	}
	if next.At != have.At {
		object := next.Object()
		w.Result.Encoded = object.AppendTo(nil)
		b.Put(DataKey(w.Part, w.Key), w.Result.Encoded)
		r.updateIndexes(&b, w.Part, w.Key, &old, &object)
		err = r.apply(w, &b, []change{{key: w.Key, old: old, next: object}}, pledge)
	} else if b.Len() > 0 {
		err = r.applyFor(w, &b)
	}
	if err != nil && !errors.Is(err, lsm.ErrInDoubt) {
		return false, err
	}
	p.acceptor.set(pledge) // what may be in the store binds
	isUnsynced := m.Kind == cas.Learn && p.acceptor.synced.Load() < m.Round
	w.Question.Response = answer
	w.Question.NeedsSync = isBinding || isUnsynced && answer.Verdict == cas.Done
	return w.Question.NeedsSync, err
}

// apply makes changes of objects visible, and with them what the owner has promised: that binds as
// soon as it may be in the store. The caller holds the lock of the partition.
func (r *Replica) apply(w *Work, b *lsm.Batch, changes []change, pledge cas.Pledge) error {
	p := &r.parts[w.Part]
	p.stageTreeUpdate(b, w.Part, changes)
	err := r.applyFor(w, b)
	if err == nil || errors.Is(err, lsm.ErrInDoubt) {
		p.acceptor.set(pledge)
		r.objectsWritten.Add(uint64(len(changes)))
		if len(changes) > 0 {
			p.commitTreeUpdate(changes, w.WallMillis)
		}
	}
	return err
}

// doPaxos does what is about registers, and tells whether it has to be made durable.
func (r *Replica) doPaxos(w *Work) (sync bool, err error) {
	switch w.Kind {
	case WorkAnswer:
		return r.answerLeader(w)
	case WorkRecords:
		return false, r.recordPage(w)
	case WorkTakeCopies:
		return false, r.repairRecords(w)
	case WorkDropRecords:
		return false, r.dropRecords(w)
	case WorkTakeRecords:
		err = r.receiveRecords(w)
	default:
		err = r.completeRecovery(w)
	}
	return err == nil, err
}
