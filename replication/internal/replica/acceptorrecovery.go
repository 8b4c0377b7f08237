package replica

import (
	"bytes"

	"kvd/lsm"
	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Records of registers do not travel as other objects do: what comes from another owner is no vote,
// and it may have been deleted and forgotten here meanwhile. So pulls leave them out, and what
// trees find different is sent with what the sender has forgotten by then.

// RecordTransfer is about records that go from one owner to another.
type RecordTransfer struct {
	Gen     uint64     // which the asker knows of
	Promise cas.Pledge // of who had them, read before they were
	Round   uint64     // complete: which the others have closed
}

// recordPage reads a page of the records of a partition, from Lower on. After is where it ends, nil
// if there is nothing more.
func (r *Replica) recordPage(w *Work) error {
	p := &r.parts[w.Part]
	p.mu.Lock()
	pledge := p.acceptor.promise
	pledge.Gen = max(pledge.Gen, w.Copies.Gen)
	p.acceptor.set(pledge)
	p.mu.Unlock()
	w.Copies.Promise = pledge
	size, mem := 0, Arena{}
	return r.eachRecord(w.Part, w.Lower, func(key, object []byte) (more bool, err error) {
		n := len(key) + len(object) + MaxEntryOverhead
		if size += n; size > PageBytes && len(w.Result.Entries) > 0 {
			w.After, w.Result.More = bytes.Clone(key), true
			return false, nil
		}
		w.Result.Entries = append(w.Result.Entries,
			Entry{Part: w.Part, Key: mem.Copy(key), Object: mem.Copy(object)})
		return true, nil
	})
}

// eachRecord calls fn with the objects of all linearizable buckets in a partition, from a key on,
// as long as it wants more.
func (r *Replica) eachRecord(part ring.Partition, from []byte,
	fn func(key, object []byte) (more bool, err error)) error {
	rules, goesOn := r.rules.Load(), true
	first := string(ring.BucketOf(from))
	for _, name := range rules.Buckets() {
		if rules.Rule(name).Policy != version.Linearizable || len(from) > 0 && name < first {
			continue
		}
		start := from
		if name != first {
			start = nil
		}
		err := r.eachInBucket(name, part, start, func(key, object []byte) (more bool, err error) {
			goesOn, err = fn(key, object)
			return goesOn, err
		})
		if err != nil || !goesOn {
			return err
		}
	}
	return nil
}

// receiveRecords takes in a page of the records of another owner, and what it has promised.
func (r *Replica) receiveRecords(w *Work) error {
	return r.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		o := &r.parts[w.Part].acceptor
		if w.Stamp < r.parts[w.Part].fence.Load() {
			return ErrStale
		}
		last := cas.At(0)
		changes, err := r.mergeRecords(w, b, entries, func(rec *cas.Record, have cas.At) bool {
			last = max(last, rec.At)
			return rec.At > have
		})
		if err != nil {
			return err
		}
		if len(changes) > 0 {
			if err := r.unpersistTree(w.Part); err != nil {
				return err
			}
		}
		pledge := o.promise
		pledge.Cover(w.Copies.Promise, last)
		r.putPromise(b, w.Part, &pledge)
		return r.apply(w, b, changes, pledge)
	})
}

// repairRecords takes in records that repair has brought. If some are refused because the sender
// has not heard of deletions that were forgotten here, Gen says how many there were. Without
// records the sender is one that refused some of this owner's, which go out again with what it
// says.
func (r *Replica) repairRecords(w *Work) error {
	return r.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		o := &r.parts[w.Part].acceptor
		if w.Stamp < r.parts[w.Part].fence.Load() {
			return ErrStale
		}
		pledge := o.promise
		if !pledge.Whole {
			return nil
		}
		if len(entries) == 0 {
			pledge.Gen = max(pledge.Gen, w.Copies.Promise.Gen)
			o.set(pledge)
			return nil
		}
		changes, err := r.mergeRecords(w, b, entries, func(rec *cas.Record, have cas.At) bool {
			return pledge.Copy(rec, w.Copies.Promise.Gen, have)
		})
		if len(changes) < len(entries) && w.Copies.Promise.Gen < pledge.Gen {
			w.Result.Gen = pledge.Gen
		}
		if err != nil || len(changes) == 0 {
			return err
		}
		r.putPromise(b, w.Part, &pledge)
		return r.apply(w, b, changes, pledge)
	})
}

// mergeRecords puts into b those entries that are to take the place of what is here.
func (r *Replica) mergeRecords(w *Work, b *lsm.Batch, entries []Entry,
	isTaken func(rec *cas.Record, have cas.At) bool) (changes []change, err error) {
	for _, e := range entries {
		if r.Policy(e.Key) != version.Linearizable {
			return nil, ErrBucketClosed // one of both does not know yet that the bucket has changed
		}
		theirs, err := version.DecodeObject(e.Object)
		if err != nil {
			return nil, err
		}
		rec, err := RecordOf(theirs, e.Key)
		if err != nil {
			return nil, err
		}
		old, _, err := r.Read(w.Part, e.Key)
		if err != nil {
			return nil, err
		}
		have, err := RecordOf(old, e.Key)
		if err != nil {
			return nil, err
		}
		if !isTaken(&rec, have.At) {
			continue
		}
		b.Put(DataKey(w.Part, e.Key), e.Object)
		r.updateIndexes(b, w.Part, e.Key, &old, &theirs)
		changes = append(changes, change{key: e.Key, old: old, next: theirs})
	}
	return changes, nil
}

// dropRecords forgets all records of a partition: those of a disk that was put back, or of a try to
// cover that was not completed, may have been deleted and forgotten elsewhere.
func (r *Replica) dropRecords(w *Work) error {
	err := r.eachRecord(w.Part, nil, func(key, _ []byte) (bool, error) {
		w.Entries = append(w.Entries, Entry{Key: bytes.Clone(key)})
		return true, nil
	})
	if err != nil || len(w.Entries) == 0 {
		return err
	}
	return r.inLockedChunks(w, func(entries []Entry, b *lsm.Batch) error {
		pledge := r.parts[w.Part].acceptor.promise
		if pledge.Whole {
			return ErrStale
		}
		r.putPromise(b, w.Part, &pledge) // it may be in the store that this owner votes
		var changes []change
		for _, e := range entries {
			old, _, err := r.Read(w.Part, e.Key)
			if err != nil {
				return err
			}
			none := version.Object{}
			b.Delete(DataKey(w.Part, e.Key))
			r.updateIndexes(b, w.Part, e.Key, &old, &none)
			changes = append(changes, change{key: e.Key, old: old, next: none})
		}
		return r.apply(w, b, changes, pledge)
	})
}

// completeRecovery has this owner vote, with all that others had when they closed a round.
func (r *Replica) completeRecovery(w *Work) error {
	p := &r.parts[w.Part]
	p.mu.Lock()
	defer p.mu.Unlock()
	if w.Stamp < p.fence.Load() {
		return ErrStale
	}
	pledge := p.acceptor.promise
	pledge.Complete(w.Copies.Round)
	var b lsm.Batch
	r.putPromise(&b, w.Part, &pledge)
	if err := r.store.Apply(&b); err != nil {
		return err
	}
	return nil // it does not vote before that is durable: see votes
}

// EnableVoting has this owner vote from now on.
func (r *Replica) EnableVoting(w *Work) {
	p := &r.parts[w.Part]
	p.mu.Lock()
	defer p.mu.Unlock()
	pledge := p.acceptor.promise
	pledge.Complete(w.Copies.Round)
	p.acceptor.set(pledge)
}

// startVoting has this owner vote for partitions that were given to it: it has never voted there
// for their present owners.
func (r *Replica) startVoting(parts []ring.Partition) error {
	for _, part := range parts {
		if err := r.startVotingIn(part); err != nil {
			return err
		}
	}
	return nil
}

func (r *Replica) startVotingIn(part ring.Partition) error {
	p := &r.parts[part]
	p.mu.Lock()
	defer p.mu.Unlock()
	pledge := p.acceptor.promise
	if pledge.Whole {
		return nil
	}
	pledge.Whole = true
	var b lsm.Batch
	r.putPromise(&b, part, &pledge)
	err := r.store.Apply(&b)
	if err == nil {
		p.acceptor.set(pledge)
	}
	return err
}
