package repair

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"sort"

	"kvd/sstable"
)

const (
	pendingBytesMax   = 32 << 20 // memory for references that wait for their values
	referenceOverhead = 64       // memory of a reference, without its key
)

// salvageValues salvages separated values. A large value may be stored in a value file, an SSTable
// outside the LSM tree. The tree then has a reference in its place: an entry with the same key and
// sequence number. salvageValues writes the values of the references that survive the merge of the
// tree (salvage_tables.go). Value files also contain dead values, so nothing else is ever taken
// from them.
//
// The key ranges of all value files may overlap. References are therefore resolved in large groups,
// with one file open at a time. Their keys are distinct, so the order of the writes is irrelevant.
type salvageValues struct {
	s            *salvage
	pending      []*reference
	pendingBytes int
	lastLoss     map[*salvageTable]int // index in SalvageReport.Losses
	losses       map[*salvageTable]int // number of lost values
}

// reference is an entry of the LSM tree whose value is in a value file.
type reference struct {
	key        sstable.Key   // as in the value file
	table      *salvageTable // contains the reference
	file       *salvageTable // should contain the value; nil if unknown
	isResolved bool
}

// mayBeValueFile examines an SSTable that has lost its metadata. A value file has no bloom filter,
// and contains only puts with a sequence number and with a value that is larger than the key.
func mayBeValueFile(r *sstable.Salvager) bool {
	if r.HasFilter() {
		return false
	}
	for r.Next() {
		k := r.Key()
		if k.Kind() != sstable.KindPut || k.Seq() == 0 || len(r.Value()) <= len(k.User) {
			return false
		}
	}
	return r.Found() > 0
}

// add queues the reference k, which is in t.
func (v *salvageValues) add(k sstable.Key, t *salvageTable) error {
	key := sstable.MakeKey(bytes.Clone(k.User), k.Seq(), sstable.KindPut)
	v.pending = append(v.pending, &reference{key: key, table: t})
	v.pendingBytes += len(k.User) + referenceOverhead
	if v.pendingBytes < pendingBytesMax {
		return nil
	}
	return v.resolve()
}

// resolve writes the value of each pending reference, or reports its loss. Without a manifest,
// several files may have a value with the same key and sequence number. These copies are identical.
func (v *salvageValues) resolve() error {
	bySeq := slices.SortedFunc(slices.Values(v.pending), func(a, b *reference) int {
		return cmp.Compare(a.key.Seq(), b.key.Seq())
	})
	for _, t := range v.s.catalog.valueFiles {
		if err := v.read(t, unresolvedIn(t, bySeq)); err != nil {
			return err
		}
	}

	for _, ref := range v.pending {
		if !ref.isResolved {
			v.addLoss(ref)
		}
	}

	v.pending = nil
	v.pendingBytes = 0
	return nil
}

// unresolvedIn returns the unresolved references whose values t may contain, in key order. refs
// must be sorted by sequence number.
func unresolvedIn(t *salvageTable, refs []*reference) []*reference {
	if m := t.meta; m != nil {
		from := sort.Search(len(refs), func(i int) bool { return refs[i].key.Seq() >= m.MinSeq })
		to := sort.Search(len(refs), func(i int) bool { return refs[i].key.Seq() > m.MaxSeq })
		refs = refs[from:max(from, to)]
	}
	refs = slices.DeleteFunc(slices.Clone(refs), func(r *reference) bool { return r.isResolved })
	slices.SortFunc(refs, func(a, b *reference) int { return sstable.Compare(a.key, b.key) })
	return refs
}

// read writes the values of refs that are intact in t.
func (v *salvageValues) read(t *salvageTable, refs []*reference) error {
	// The sequence numbers of t cover refs, so a loss of their values is attributed to t.
	if t.meta != nil {
		for _, ref := range refs {
			ref.file = t
		}
	}

	if len(refs) == 0 || t.unreadableReason != "" {
		return v.s.ctx.Err()
	}

	f, reason, err := openSource(v.s.fs, t.name)
	if err != nil || reason != "" {
		t.unreadableReason = reason
		return err
	}
	defer f.Close()

	// A corrupt block is a loss only if a reference needs it.
	r, err := sstable.NewSalvager(f, f.size, t.id, t.meta, func(sstable.Lost) {})
	if e, ok := errors.AsType[*sstable.CorruptError](err); ok {
		t.unreadableReason = e.Reason
		return nil
	}
	if err != nil {
		return err
	}

	for _, ref := range refs {
		if !r.SkipTo(ref.key) || sstable.Compare(r.Key(), ref.key) != 0 {
			continue
		}
		if err := v.s.put(sstable.KindPut, ref.key.User, r.Value()); err != nil {
			return err
		}
		ref.isResolved = true
		if t.found == 0 {
			v.s.report.Tables++
			v.s.noteHarmless(t, r, f)
		}
		t.found++
	}

	return r.Err()
}

// addLoss reports a lost value. The new database omits its key, and so cannot return an older value
// for it. Calls are in key order.
func (v *salvageValues) addLoss(ref *reference) {
	t := ref.table
	reason := "no readable value file has the value to which this SSTable refers"
	if ref.file != nil {
		t = ref.file
		reason = "the separated value is lost: " +
			cmp.Or(t.unreadableReason, "no valid block contains it")
	}

	report := &v.s.report
	seq := ref.key.Seq()
	report.LostEntries++
	v.losses[t]++

	if v.losses[t] <= lossesPerTable {
		v.lastLoss[t] = len(report.Losses)
		v.s.addLoss(Loss{File: t.name, Offset: -1, Reason: reason, From: ref.key.User,
			To: ref.key.User, Entries: 1, FirstSeq: seq, LastSeq: seq})
		return
	}

	// t has too many losses to list, so widen its last one.
	last := &report.Losses[v.lastLoss[t]]
	last.Reason = "too many lost values to list separately; cause of the last: " + reason
	last.To = ref.key.User
	last.Entries++
	last.FirstSeq = min(last.FirstSeq, seq)
	last.LastSeq = max(last.LastSeq, seq)
}
