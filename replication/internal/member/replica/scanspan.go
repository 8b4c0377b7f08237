package replica

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"kvd/replication/fields"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// A scan visits all 1,024 partitions, and most of them may have only a few keys in its range. A
// span therefore reads several partitions in one operation, so that the coordinator needs only one
// message for each owner; see quorum.spanOp. A partition that fills a page by itself is left to an
// ordinary scan.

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

	// Pages is the result: an encoded SpanPage for each partition in Wanted, up to where the span
	// stopped. An element is nil if that partition could not be read.
	Pages [][]byte
	Bytes int // of Pages
	Keys  int // in Pages, not counting tombstones

	objects *objectStore
}

// SpanItem is what two nodes exchange about one partition of a span.
type SpanItem struct {
	Part  ring.Partition
	Epoch uint64 // of the partition
	Data  []byte // the digest of a page in a request, or an encoded SpanPage in a response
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
	s.objects = &r.objects
	return &Work{Kind: WorkScan, For: purpose, span: s}
}

// SpanOf returns the Span that w reads, or nil.
func SpanOf(w *Work) *Span { return w.span }

// read returns the first error, and still reads the other partitions.
func (s *Span) read(store Store) (firstErr error) {
	_, isEngine := store.(EngineStore) // a simulation must not depend on the real clock
	began := time.Now()
	for _, item := range s.Wanted {
		if s.Keys >= s.MaxKeys || (isEngine && time.Since(began) > maxSpanTime) {
			break
		}

		p, err := s.readPage(item, s.MaxKeys-s.Keys)
		if err != nil {
			firstErr = cmp.Or(firstErr, err)
			s.Pages = append(s.Pages, nil)
			continue
		}
		if p.More && len(s.Pages) == 0 { // one partition fills the page
			break
		}

		encoded := p.encode()
		if s.Bytes+len(encoded) > s.MaxBytes {
			break
		}

		s.Pages = append(s.Pages, encoded)
		s.Bytes += len(encoded)
		s.Keys += countLive(p.Entries)
		if p.More {
			break
		}
	}

	return firstErr
}

// readPage reads up to limit entries of one partition, and its commit record if s needs that.
func (s *Span) readPage(item SpanItem, limit int) (p SpanPage, err error) {
	w := Work{Kind: WorkScan, Part: item.Part, Epoch: item.Epoch, Key: cas.CommitKey(item.Part),
		Lower: s.Lower, Upper: s.Upper, Limit: limit}
	if s.WithCommits {
		if err := s.objects.readOne(&w); err != nil {
			return p, err
		}
		p.Commit, _ = cas.RecordOf(w.Result.Object)
		writes, err := cas.DecodeCommit(p.Commit.Value)
		// If none of the writes is in the range, only the floors of the record are sent.
		if err == nil && !slices.ContainsFunc(writes, s.contains) {
			floors, _, _ := floor.Cut(p.Commit.Value)
			p.Commit.Value = floors.AppendTo(nil)
		}
	}

	err = s.objects.checkRead(&w, s.objects.scan(&w))
	p.Entries = w.Result.Entries
	p.More = w.Result.More
	return p, err
}

func (s *Span) contains(w cas.CommitEntry) bool {
	key := string(w.Key)
	return key >= string(s.Lower) && (len(s.Upper) == 0 || key < string(s.Upper))
}

// countLive returns the number of entries that have no deletion. A malformed one counts as live.
func countLive(entries []Entry) (n int) {
	for i := range entries {
		if o, err := version.DecodeObject(entries[i].Object); err != nil || !HasDeletion(&o) {
			n++
		}
	}
	return n
}

// encode returns the encoding of p, which is never empty:
//
//	more u8 | commit position uvarint | commit value | ( key | object )*
func (p *SpanPage) encode() []byte {
	size := 8 + len(p.Commit.Value) // an estimate
	for i := range p.Entries {
		size += 4 + len(p.Entries[i].Key) + len(p.Entries[i].Object)
	}
	dst := make([]byte, 1, size)
	if p.More {
		dst[0] = 1
	}
	dst = fields.AppendField(binary.AppendUvarint(dst, uint64(p.Commit.At)), p.Commit.Value)
	for i := range p.Entries {
		dst = fields.AppendField(fields.AppendField(dst, p.Entries[i].Key), p.Entries[i].Object)
	}
	return dst
}

// DecodeSpanPage is the inverse of Encode. The result aliases data.
func DecodeSpanPage(data []byte) (p SpanPage, ok bool) {
	d := fields.Decoder{Rest: data}
	p.More = d.Byte() != 0
	p.Commit = cas.Record{At: cas.At(d.Uvarint()), Value: d.Field()}
	for d.Reason == "" && len(d.Rest) > 0 {
		e := Entry{Key: d.Field(), Object: d.Field()}
		if len(e.Key) == 0 {
			return p, false
		}
		p.Entries = append(p.Entries, e)
	}
	return p, d.Reason == ""
}

// EncodeSpanItems encodes items that are in ascending order:
//
//	( partitions skipped uvarint | epoch uvarint | data )*
func EncodeSpanItems(items []SpanItem) (dst []byte) {
	var next ring.Partition
	for _, item := range items {
		dst = binary.AppendUvarint(dst, uint64(item.Part-next))
		dst = fields.AppendField(binary.AppendUvarint(dst, item.Epoch), item.Data)
		next = item.Part + 1
	}
	return dst
}

// DecodeSpanItems is the inverse of EncodeSpanItems. The result aliases data, and is nil if that is
// malformed.
func DecodeSpanItems(data []byte) (items []SpanItem) {
	d := fields.Decoder{Rest: data}
	for next := uint64(0); len(d.Rest) > 0; next++ {
		next += min(d.Uvarint(), ring.Partitions)
		items = append(items, SpanItem{ring.Partition(next), d.Uvarint(), d.Field()})
		if d.Reason != "" || next >= ring.Partitions {
			return nil
		}
	}
	return items
}
