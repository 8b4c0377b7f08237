package replica

import (
	"bytes"
	"slices"

	"kvd/replication/internal/cas"
	"kvd/replication/ring"
)

// recordIter visits the keys of a partition that may hold Paxos records, in ascending order: those
// of the linearizable buckets, and the commit record. It seeks past the other buckets, which may be
// much larger, or in an object store.
//
// It reads the first FirstHashes keys (a small number; see stream.go) with an ordinary iterator. If
// there are more, it switches to one that reads ahead; see objectStore.scanOnce.
type recordIter struct {
	StoreIter // over spans[0]; nil between spans
	objects   *objectStore
	spans     []keySpan // the ranges that remain, in ascending order
	visited   int       // keys so far; from FirstHashes on, the iterator reads ahead
	err       error
}

// keySpan is the storage keys [lower, upper).
type keySpan struct{ lower, upper []byte }

// records returns a recordIter over the user keys [lower, upper); see dataSpan.
func (st *objectStore) records(part ring.Partition, lower, upper []byte) StoreIter {
	it := &recordIter{objects: st}
	start, end := dataSpan(part, lower, upper)
	add := func(from, to []byte) {
		first, last := max(string(from), string(start)), min(string(to), string(end))
		if first < last {
			it.spans = append(it.spans, keySpan{[]byte(first), []byte(last)})
		}
	}

	rules := st.rules.Load()
	for _, name := range rules.Buckets() {
		if !rulesOf(rules.Rule(name).Policy).paxos {
			continue
		}
		if name == "" { // the default bucket, whose keys are interleaved with all others
			it.spans = []keySpan{{start, end}}
			return it
		}
		prefix := DataKey(part, []byte(name+"/"))
		add(prefix, PrefixEnd(prefix))
	}

	commit := DataKey(part, cas.CommitKey(part))
	hasCommit, err := HasKey(st.store, commit)
	if hasCommit {
		add(commit, append(commit, 0))
	}

	it.err = err
	slices.SortFunc(it.spans, func(a, b keySpan) int { return bytes.Compare(a.lower, b.lower) })
	return it
}

// Next implements StoreIter. A StoreIter cannot seek, so Next seeks by closing the iterator and
// opening another at a raised spans[0].lower.
func (it *recordIter) Next() bool {
	for it.err == nil && len(it.spans) > 0 {
		span := &it.spans[0]
		switch {
		case it.StoreIter != nil: // continue with the open iterator
		case it.visited < FirstHashes: // reading ahead would mostly read the next bucket
			it.StoreIter = it.objects.store.Iter(span.lower, span.upper)
		default:
			it.StoreIter = it.objects.scanOnce(span.lower, span.upper)
		}

		span.lower = span.upper // the span is finished, unless a case below resumes it
		if it.StoreIter.Next() {
			it.visited++
			switch bucket := ring.BucketOf(it.Key()[DataHeadBytes:]); {
			case len(bucket) > 0 && !it.objects.holdsRecords(bucket): // skip this bucket
				span.lower = PrefixEnd(it.Key()[:DataHeadBytes+len(bucket)+1])
			case it.visited == FirstHashes: // reopen at this key, with read-ahead
				span.lower = bytes.Clone(it.Key())
			default:
				return true
			}
		}

		if bytes.Compare(span.lower, span.upper) >= 0 {
			it.spans = it.spans[1:]
		}
		it.err = it.Close()
	}

	return false
}

func (it *recordIter) Close() error {
	if it.StoreIter != nil {
		it.err = it.StoreIter.Close()
		it.StoreIter = nil
	}
	return it.err
}

// holdsRecords reports whether a bucket is linearizable, or was so before it was closed.
func (st *objectStore) holdsRecords(bucket []byte) bool {
	return rulesOf(st.rules.Load().Rule(string(bucket)).Policy).paxos
}

// isRecord reports whether an encoded object is a Paxos record, possibly of a closed bucket.
func (st *objectStore) isRecord(key, object []byte) bool {
	if cas.IsCommitKey(key) {
		return !IsEncodedLegacy(key, object)
	}
	return st.holdsRecords(ring.BucketOf(key))
}
