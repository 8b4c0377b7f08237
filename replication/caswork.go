package replication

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
var pledgePrefix = []byte{metaPrefix, 'o'}

func pledgeKeyOf(part ring.Partition) []byte {
	return binary.BigEndian.AppendUint16(slices.Clone(pledgePrefix), uint16(part))
}

// owner is what a replica has in memory of the registers of a partition. pledge is read and changed
// under the lock of the partition, the rest is for the core.
type owner struct {
	pledge   cas.Pledge
	disk     uint64        // of the pledge
	promised atomic.Uint64 // the round of the pledge
	holder   atomic.Uint64 // its holder
	synced   atomic.Uint64 // the last round whose promise is known to be durable
	gen      atomic.Uint64 // that of the pledge
	isWhole  atomic.Bool
}

func (o *owner) set(p cas.Pledge) {
	o.pledge = p
	o.promised.Store(p.Promised)
	o.holder.Store(uint64(p.Holder))
	o.gen.Store(p.Gen)
	o.isWhole.Store(p.Whole)
}

// isSynced notes that a promise is durable.
func (o *owner) isSynced(round uint64) {
	for {
		last := o.synced.Load()
		if last >= round || o.synced.CompareAndSwap(last, round) {
			return
		}
	}
}

// loadPledges reads what a life before has promised, which is durable.
func (r *Replica) loadPledges() error {
	it := r.store.Iter(pledgePrefix, after(pledgePrefix))
	for it.Next() {
		key, b := it.Key()[len(pledgePrefix):], it.Value()
		if len(key) != 2 || len(b) < diskBytes || binary.BigEndian.Uint16(key) >= ring.Partitions {
			damaged := errors.New("the Paxos promises stored on this node are corrupt")
			return errors.Join(damaged, it.Close())
		}
		p, err := cas.DecodePledge(b[diskBytes:])
		if err != nil {
			return errors.Join(err, it.Close())
		}
		o := &r.parts[binary.BigEndian.Uint16(key)].owner
		o.disk = binary.BigEndian.Uint64(b)
		o.set(p)
		o.synced.Store(p.Promised)
	}
	return it.Close()
}

// hasDisk is told the number of the disk, before any work.
func (r *Replica) hasDisk(disk uint64) {
	r.disk = disk
	for part := range r.parts {
		if o := &r.parts[part].owner; o.disk != disk {
			o.disk = disk
			o.pledge.Whole = false
			o.set(o.pledge)
		}
	}
}

func (r *Replica) putPledge(b *lsm.Batch, part ring.Partition, p *cas.Pledge) {
	b.Put(pledgeKeyOf(part), p.AppendTo(binary.BigEndian.AppendUint64(nil, r.disk)))
}

// question is what a holder asks this owner, and its answer.
type question struct {
	asked, answer cas.Message
	isBinding     bool // the answer has to wait until everything before it is durable
}

// recordOf takes the object of a key apart.
func recordOf(o version.Object, key []byte) (cas.Record, error) {
	rec, ok := cas.RecordOf(o)
	if !ok {
		return rec, &version.ObjectError{Reason: fmt.Sprintf("key %q does not hold a record of a "+
			"linearizable bucket", key)}
	}
	return rec, nil
}

// answer answers a holder. What binds is in the store then, and has to be durable before the answer
// goes out; what a promise says of earlier records only as long as the promise is not.
func (r *Replica) answer(w *Work) (sync bool, err error) {
	p := &r.parts[w.Part]
	if err := r.lockFor(p, w); err != nil {
		return false, err
	}
	defer p.mu.Unlock()
	if w.Stamp < p.fence.Load() {
		return false, errStale
	}
	m := &w.Question.asked
	var old version.Object
	var have cas.Record
	if len(w.Key) > 0 {
		if r.policy(w.Key) != version.Linearizable {
			return false, errClosed // the question is from before the bucket was changed
		}
		if old, _, err = r.readFor(w, w.Key); err == nil {
			have, err = recordOf(old, w.Key)
		}
		if err != nil {
			return false, err
		}
	}
	pledge := p.owner.pledge
	answer, next, isBinding := pledge.Answer(m, have)
	var b lsm.Batch
	if isBinding && pledge != p.owner.pledge {
		r.putPledge(&b, w.Part, &pledge)
	}
	if next.At != have.At {
		object := next.Object()
		w.Result.Encoded = object.AppendTo(nil)
		b.Put(dataKey(w.Part, w.Key), w.Result.Encoded)
		r.list(&b, w.Part, w.Key, &old, &object)
		err = r.apply(w, &b, []change{{key: w.Key, old: old, next: object}}, pledge)
	} else if b.Len() > 0 {
		err = r.applyFor(w, &b)
	}
	if err != nil && !errors.Is(err, lsm.ErrInDoubt) {
		return false, err
	}
	p.owner.set(pledge) // what may be in the store binds
	isUnsynced := m.Kind == cas.Learn && p.owner.synced.Load() < m.Round
	w.Question.answer = answer
	w.Question.isBinding = isBinding || isUnsynced && answer.Verdict == cas.Done
	return w.Question.isBinding, err
}

// apply makes changes of objects visible, and with them what the owner has promised: that binds as
// soon as it may be in the store. The caller holds the lock of the partition.
func (r *Replica) apply(w *Work, b *lsm.Batch, changes []change, pledge cas.Pledge) error {
	p := &r.parts[w.Part]
	p.sum(b, w.Part, changes)
	err := r.applyFor(w, b)
	if err == nil || errors.Is(err, lsm.ErrInDoubt) {
		p.owner.set(pledge)
		r.changed.Add(uint64(len(changes)))
		if len(changes) > 0 {
			p.note(changes, w.WallMillis)
		}
	}
	return err
}

// doRegisters does what is about registers, and tells whether it has to be made durable.
func (r *Replica) doRegisters(w *Work) (sync bool, err error) {
	switch w.Kind {
	case WorkAnswer:
		return r.answer(w)
	case WorkRecords:
		return false, r.records(w)
	case WorkTakeCopies:
		return false, r.takeCopies(w)
	case WorkDropRecords:
		return false, r.dropRecords(w)
	case WorkTakeRecords:
		err = r.takeRecords(w)
	default:
		err = r.complete(w)
	}
	return err == nil, err
}
