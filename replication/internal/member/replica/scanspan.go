package replica

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"iter"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"

	"kvd/replication/fields"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
)

// A scan visits all 1,024 partitions, and most of them may have only a few keys in its range. A
// span therefore reads several partitions in one operation, so that the coordinator needs only one
// message for each owner; see quorum.spanOp. A partition that fills a page by itself is left to an
// ordinary scan.
//
// Even so, a replica needs a seek in each partition. Only one replica has to pay for that: it names
// the Merkle root of the state that it has read, and a replica with the same root has the same
// objects, and therefore the same page.

// maxRunPartitions limits a run: the partitions that a Span reads from one snapshot. Their commit
// records are read first, in vain if the page ends early, so the runs begin short and then double.
const maxRunPartitions = 128

// maxSpanTime limits the time for which a Span reads from the engine. Its reads are sequential, so
// on a slow disk or with an object store it is faster if the client requests short spans
// concurrently.
const maxSpanTime = 50 * time.Millisecond

// Span reads the keys in [Lower, Upper) from several partitions, until it reaches a limit.
type Span struct {
	Wanted       []SpanItem // in ascending order
	Lower, Upper []byte
	MaxKeys      int // not counting tombstones
	MaxBytes     int
	WithCommits  bool // the range has linearizable keys, so the commit records are read too
	OmitsValues  bool // see Work.OmitsValues

	// Pages is the result for each partition in Wanted, up to where the span stopped.
	Pages []EncodedPage
	Bytes int // of Pages
	Keys  int // in Pages, not counting tombstones

	trees   *treeStore
	work    Work   // reused for each partition
	encoded []byte // likewise
	live    int    // entries of the current partition, not counting tombstones
	mem     Arena  // of Pages
}

// EncodedPage is the result of a Span for one partition.
type EncodedPage struct {
	Data []byte // a SpanPage; nil if the partition could not be read, or if HasSameRoot
	Root uint64 // of exactly the state that Data is from, or UnknownRoot
	// HasSameRoot means that the replica has the root that the request names, and has read nothing.
	HasSameRoot bool
}

// SpanItem is what two nodes exchange about one partition of a span.
type SpanItem struct {
	Part  ring.Partition
	Epoch uint64 // of the partition
	// Data is the result of EncodedPage.AppendSummary in a request, and an encoded SpanPage in a
	// response. It is empty if the coordinator has no page, or if the replica has the same one.
	Data []byte
}

// The summary of a page is its digest and, optionally, its root as a u64. The digest is a hash of
// hashBytes, or the page itself if that is shorter. A page is never empty.
const hashBytes, rootBytes = 8, 8

// AppendSummary appends what another replica needs to tell whether it has the same page. Version
// 1.2 does not understand a root.
func (p *EncodedPage) AppendSummary(dst []byte, withRoot bool) []byte {
	if len(p.Data) < hashBytes {
		dst = append(dst, p.Data...)
	} else {
		dst = binary.LittleEndian.AppendUint64(dst, xxhash.Sum64(p.Data))
	}
	if withRoot && p.Data != nil && p.Root != UnknownRoot {
		dst = binary.LittleEndian.AppendUint64(dst, p.Root)
	}
	return dst
}

// cutRoot splits the summary of a page.
func cutRoot(summary []byte) (digest []byte, root uint64) {
	if len(summary) <= hashBytes {
		return summary, UnknownRoot
	}
	at := len(summary) - rootBytes
	return summary[:at], binary.LittleEndian.Uint64(summary[at:])
}

// Matches reports whether p equals the page with the given summary.
func (p *EncodedPage) Matches(summary []byte) bool {
	if p.Data == nil {
		return p.HasSameRoot
	}
	var buf [hashBytes]byte
	digest, _ := cutRoot(summary)
	return bytes.Equal(p.AppendSummary(buf[:0], false), digest)
}

// SpanPage is the first page of a partition on one replica.
type SpanPage struct {
	// Commit is the commit record, which was read before the entries. The coordinator needs it
	// because the writes of a committed transaction may not have reached their keys. It has only
	// its position, its floors (which delete whole prefixes; see package floor) and, if it writes
	// to the range, its writes.
	Commit  cas.Record
	Entries []Entry
	More    bool
}

// NewSpanWork returns the Work that reads s. It is a WorkScan, and subject to the same limits.
func NewSpanWork(r *Replica, s *Span, purpose Purpose) *Work {
	s.trees = &r.trees
	return &Work{Kind: WorkScan, For: purpose, span: s}
}

// SpanOf returns the Span that w reads, or nil.
func SpanOf(w *Work) *Span { return w.span }

// spanStart is what a Span learns about a partition before it takes the snapshot.
type spanStart struct {
	root        uint64
	hasSameRoot bool
	commit      cas.Record
	err         error
}

// read returns the first error, and still reads the other partitions.
func (s *Span) read() (firstErr error) {
	_, isEngine := s.trees.objects.store.(EngineStore)
	began := time.Now()
	// A simulation must not depend on the real clock.
	isLate := func() bool { return isEngine && time.Since(began) > maxSpanTime }

	ranges := rangeIter{objects: s.trees.objects, lower: s.Lower, upper: s.Upper}
	defer ranges.release()

	var run []spanStart // from the current partition on
	starts := make([]spanStart, 0, min(len(s.Wanted), maxRunPartitions))
	s.Pages = make([]EncodedPage, 0, len(s.Wanted))
	for i, item := range s.Wanted {
		if s.Keys >= s.MaxKeys {
			break
		}

		if len(run) == 0 {
			run = starts
			for _, next := range s.Wanted[i:min(i+min(i+1, maxRunPartitions), len(s.Wanted))] {
				run = append(run, s.start(next))
				if !run[len(run)-1].hasSameRoot && isLate() {
					break
				}
			}
			ranges.release()
			ranges.last = s.Wanted[i+len(run)-1].Part
		}

		start := &run[0]
		run = run[1:]
		if start.hasSameRoot {
			s.Pages = append(s.Pages, EncodedPage{HasSameRoot: true})
			continue
		}

		p, err := s.readPage(item, start, &ranges)
		if err != nil {
			firstErr = cmp.Or(firstErr, err)
			s.Pages = append(s.Pages, EncodedPage{})
		} else if !s.add(item.Part, &p, start.root) || p.More {
			break
		}
		if isLate() {
			break
		}
	}

	return firstErr
}

// start compares the roots of a partition, and reads its commit record if s needs that.
func (s *Span) start(item SpanItem) (start spanStart) {
	w := &s.work
	w.Part, w.Epoch, w.Key = item.Part, item.Epoch, cas.CommitKey(item.Part)
	start.root = s.trees.settledRoot(item.Part)
	_, theirs := cutRoot(item.Data)
	start.hasSameRoot = start.root == theirs && theirs != UnknownRoot && !s.trees.objects.isStale(w)
	if !start.hasSameRoot && s.WithCommits {
		start.commit, start.err = s.readCommit(w, start.root)
	}
	return start
}

// scannedCommit is a commit record without writes, as a span sends it. It is valid while the Merkle
// leaf of its key has the same sum, so no write has to invalidate it.
type scannedCommit struct {
	root   uint64 // of the partition at that time; while it lasts, the leaf need not be compared
	leaf   ring.LeafSum
	record cas.Record
}

// readCommit returns the commit record of w.Part; see SpanPage.Commit. Reading it costs as much as
// the seek, and it seldom changes, so the partition keeps the last one.
func (s *Span) readCommit(w *Work, root uint64) (cas.Record, error) {
	scanned := &s.trees.objects.parts[w.Part].scanned
	last := scanned.Load()
	if last != nil && last.root == root {
		return last.record, nil
	}
	root, sum := s.trees.settled(w.Part, ring.LeafOf(ring.KeyHash(w.Key)))
	if last != nil && root != UnknownRoot && last.leaf == sum {
		return last.record, nil
	}

	if err := s.trees.objects.readOne(w); err != nil {
		return cas.Record{}, err
	}
	commit, _ := cas.RecordOf(w.Result.Object)
	content, err := cas.DecodeCommit(commit.Value)
	writes := content.Writes()
	if err != nil || slices.ContainsFunc(writes, s.contains) {
		return commit, nil // the coordinator reports a malformed record
	}

	// None of the writes is in the range, so only the floors of the record are sent.
	floors, _, _ := floor.Cut(commit.Value)
	commit.Value = floors.AppendTo(nil)
	if len(writes) == 0 && root != UnknownRoot && s.trees.settledRoot(w.Part) == root {
		scanned.Store(&scannedCommit{root, sum, commit})
	}
	return commit, nil
}

// readPage reads the entries of one partition. They are valid until the next call.
func (s *Span) readPage(item SpanItem, start *spanStart, ranges *rangeIter) (SpanPage, error) {
	if start.err != nil {
		return SpanPage{}, start.err
	}

	w := &s.work
	w.Kind, w.Part, w.Epoch = WorkScan, item.Part, item.Epoch
	w.Limit, w.OmitsValues = s.MaxKeys-s.Keys, s.OmitsValues
	w.Result.Entries, w.Result.More = w.Result.Entries[:0], false
	s.live = 0
	objects := s.trees.objects
	err := objects.checkRead(w, objects.scanWith(ranges.in(item.Part), w, &s.live))
	return SpanPage{Commit: start.commit, Entries: w.Result.Entries, More: w.Result.More}, err
}

// add adds a page to the result, and reports whether it fits. root is from before it was read.
func (s *Span) add(part ring.Partition, p *SpanPage, root uint64) bool {
	if p.More && len(s.Pages) == 0 { // one partition fills the page
		return false
	}
	s.encoded = p.appendTo(s.encoded[:0])
	if s.Bytes+len(s.encoded) > s.MaxBytes {
		return false
	}

	// A page with a write that the root lacks would seem to be on every replica with that root.
	if s.trees.settledRoot(part) != root {
		root = UnknownRoot
	}
	s.Pages = append(s.Pages, EncodedPage{Data: s.mem.Copy(s.encoded), Root: root})
	s.Bytes += len(s.encoded)
	s.Keys += s.live
	return true
}

func (s *Span) contains(w cas.CommitEntry) bool {
	key := string(w.Key)
	return key >= string(s.Lower) && (len(s.Upper) == 0 || key < string(s.Upper))
}

// appendTo appends the encoding of p, which is never empty:
//
//	more u8 | commit position uvarint | commit value | ( key | object )*
func (p *SpanPage) appendTo(dst []byte) []byte {
	more := byte(0)
	if p.More {
		more = 1
	}
	dst = append(dst, more)
	dst = fields.AppendField(binary.AppendUvarint(dst, uint64(p.Commit.At)), p.Commit.Value)
	for i := range p.Entries {
		dst = fields.AppendField(fields.AppendField(dst, p.Entries[i].Key), p.Entries[i].Object)
	}
	return dst
}

// DecodeSpanPage is the inverse of SpanPage.appendTo. The result aliases data.
func DecodeSpanPage(data []byte) (p SpanPage, ok bool) {
	d := fields.Decoder{Rest: data}
	p.More = d.Byte() != 0
	p.Commit = cas.Record{At: cas.At(d.Uvarint()), Value: d.Field()}

	count := 0
	for rest := d; rest.Reason == "" && len(rest.Rest) > 0 && len(rest.Field()) > 0; count++ {
		rest.Field()
	}
	p.Entries = slices.Grow(p.Entries, count)
	for d.Reason == "" && len(d.Rest) > 0 {
		e := Entry{Key: d.Field(), Object: d.Field()}
		if len(e.Key) == 0 {
			return p, false
		}
		p.Entries = append(p.Entries, e)
	}
	return p, d.Reason == ""
}

// SpanItems is the encoding of items in ascending order:
//
//	( partitions skipped uvarint | epoch uvarint | data )*
type SpanItems struct {
	Encoded []byte
	next    ring.Partition
}

// Add appends an item.
func (s *SpanItems) Add(item SpanItem) {
	s.Encoded = binary.AppendUvarint(s.Encoded, uint64(item.Part-s.next))
	s.Encoded = fields.AppendField(binary.AppendUvarint(s.Encoded, item.Epoch), item.Data)
	s.next = item.Part + 1
}

// DecodeSpanItems yields the items of SpanItems.Encoded, up to the first that is malformed. They
// alias data.
func DecodeSpanItems(data []byte) iter.Seq[SpanItem] {
	return func(yield func(SpanItem) bool) {
		d := fields.Decoder{Rest: data}
		for next := uint64(0); len(d.Rest) > 0; next++ {
			next += min(d.Uvarint(), ring.Partitions)
			item := SpanItem{ring.Partition(next), d.Uvarint(), d.Field()}
			if d.Reason != "" || next >= ring.Partitions || !yield(item) {
				return
			}
		}
	}
}
