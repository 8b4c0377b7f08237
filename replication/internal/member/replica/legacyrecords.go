package replica

import (
	"bytes"

	"kvd/replication/cas"
	"kvd/replication/ring"
)

// Releases up to 06f193e9 fetch Paxos records separately. Their transfer can outlast an upgrade of
// the sender, so its pages must keep their order, which is by bucket name and not by key.

// recordPage reads a page of a partition's Paxos records, starting at w.Lower. It sets w.After to
// the start of the next page, if there is one.
func (a *acceptor) recordPage(w *Work) error {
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
// linearizable buckets, starting at the key from, until fn returns false. fn must accept the first
// object that it is given, because from cannot name the commit record.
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
	resume := true
	first := string(ring.BucketOf(from))
	for _, name := range rules.Buckets() {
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
