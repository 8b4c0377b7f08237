package replica

import (
	"bytes"

	"kvd/replication/cas"
	"kvd/replication/ring"
)

// A stream normally includes the Paxos records of its partition. Releases up to version 0.4
// fetch them separately, with the requests that this file serves. Such a transfer can outlast an
// upgrade of the sender, so the pages must keep the order of those releases: the commit record
// first, and then the buckets by name, which differs from the order of the keys. This file is
// unrelated to the legacy objects of legacyobject.go.

// recordPage reads a page of a partition's Paxos records, starting at w.Lower. If more follow, it
// sets w.After to the first key of the next page, so here that bound is inclusive.
func (a *acceptor) recordPage(w *Work) error {
	// w.Copies carries the requester's purge generation in, and this acceptor's promise out; see
	// acceptorrecovery.go. The promise includes the generation, by which the receiver rejects
	// records that may have been purged since. It must therefore be read before the records, or a
	// record could get a generation that began after its purge.
	w.Copies.Promise = a.promiseInGeneration(w.Part, w.Copies.Gen)
	size := 0
	mem := Arena{}
	return a.objects.eachRecord(w.Part, w.Lower, func(key, object []byte) (more bool, err error) {
		n := len(key) + len(object) + MaxEntryOverhead
		size += n
		if size > PageBytes && len(w.Result.Entries) > 0 {
			w.After = bytes.Clone(key)
			w.Result.More = true
			return false, nil
		}
		w.Result.Entries = append(w.Result.Entries,
			Entry{Part: w.Part, Key: mem.Copy(key), Object: mem.Copy(object)})
		return true, nil
	})
}

// eachRecord calls fn for the commit record of a partition and then for the objects of all its
// linearizable buckets, until fn returns false. The argument from is the key at which to resume, or
// empty for the first page. A page cannot resume at the commit record, so fn must accept the first
// object that it is given.
func (st *objectStore) eachRecord(part ring.Partition, from []byte,
	fn func(key, object []byte) (more bool, err error)) error {
	if len(from) == 0 {
		o, object, err := st.read(part, cas.CommitKey(part))
		if err == nil && object != nil && !IsLegacy(cas.CommitKey(part), o) {
			_, err = fn(cas.CommitKey(part), object)
		}
		if err != nil {
			return err
		}
	}

	rules := st.rules.Load()
	resume := true // fn wants more objects
	first := string(ring.BucketOf(from))
	for _, name := range rules.Buckets() {
		// Skip the buckets that are not linearizable, and those that earlier pages have covered.
		if !rulesOf(rules.Rule(name).Policy).paxos || (len(from) > 0 && name < first) {
			continue
		}

		start := from
		if name != first {
			start = nil
		}

		err := st.eachInBucket(name, part, start, func(key, object []byte) (more bool, err error) {
			resume, err = fn(key, object)
			return resume, err
		})
		if err != nil || !resume {
			return err
		}
	}

	return nil
}
