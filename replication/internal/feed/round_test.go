package feed

import (
	"bytes"
	"reflect"
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/version"
)

var testPrefix = []byte("b/")

// story runs rounds against three owners of all partitions, whose nodes and disks are 1 to 3.
type story struct {
	t      *testing.T
	cursor Cursor
	layout *Layout
	now    int64
}

func newStory(t *testing.T) *story {
	s := &story{t: t, now: 1, layout: &Layout{ID: 7, epoch: 1, members: []uint32{1, 2, 3}}}
	for part := range s.layout.parts {
		s.layout.parts[part] = replicas{owners: s.layout.members, isAtRest: true}
	}
	for !s.round(s.pages(1, 2, 3)).Cursor.IsCurrent {
	}
	return s
}

// pages returns empty pages of some members.
func (s *story) pages(nodes ...uint32) (pages []Page) {
	for _, node := range nodes {
		pages = append(pages,
			Page{Source: Source{node, uint64(node)}, Layout: s.layout.ID, End: 100, Head: 100})
	}
	return pages
}

// round runs a round whose pages pass through their encoding, and whose reads find no key.
func (s *story) round(pages []Page) Batch {
	s.t.Helper()
	request := s.cursor.Request(nil)
	body := AppendResponse(nil, &Response{History: History{Cluster: 1}, Millis: s.now, Layout: s.layout},
		&request)[1:]
	for i := range pages {
		body = append(body, pages[i].Encode()...)
	}
	response, err := DecodeResponse(body, nil)
	if err != nil {
		s.t.Fatal(err)
	}
	r := NewRound(&s.cursor, response, Options{StuckTimeout: time.Minute})
	for keys, level := r.NextReads(); len(keys) > 0; keys, level = r.NextReads() {
		for _, key := range keys {
			r.Succeeded(key, nil, level == ring.All)
		}
	}
	b := r.End()
	if s.cursor, err = DecodeCursor(testPrefix, b.Cursor.Encode(testPrefix)); err != nil {
		s.t.Fatal(err)
	}
	return b
}

// withEntry appends an entry to the journal of the first page.
func withEntry(pages []Page, e Entry) []Page {
	e.Position = 101
	pages[0].Entries, pages[0].End, pages[0].Head = []Entry{e}, 101, 101
	return pages
}

func setOf(part ring.Partition) (s Set) {
	s.Add(part)
	return s
}

// The watcher has read the source's journal to its end, but the source may have accepted writes
// since then without recording them.
func TestSilentSourceIsNotTrusted(t *testing.T) {
	s := newStory(t)
	b := s.round(withEntry(s.pages(1, 2), NewMarker(1, Source{3, 3}, setOf(5))))
	if b.Cursor.IsCurrent || b.Obstacle == nil {
		t.Fatal("the watcher is current without the source")
	}
	s.now += time.Minute.Milliseconds()
	if b := s.round(s.pages(1, 2)); b.Cursor.NextReset() != setOf(5) {
		t.Fatal("the watcher has not given up on the source")
	}
	if b := s.round(s.pages(1, 2)); b.Reset != setOf(5) {
		t.Fatal("there is no reset")
	}
}

// A page that ends before its journal does cuts the others at the time of its last entry.
func TestEntryBehindTheEndOfARoundIsNotSkipped(t *testing.T) {
	s := newStory(t)
	pages := s.pages(1, 2, 3)
	withEntry(pages, NewChange(1, []byte("b/early"), nil, nil))[0].Head++
	withEntry(pages[1:], NewChange(2, []byte("b/late"), nil, nil))
	s.round(pages)
	if early, late := s.cursor.find(1).After, s.cursor.find(2).After; early != 101 || late != 100 {
		t.Errorf("the positions are %d and %d", early, late)
	}
}

// The source's page may have been read before the stream was.
func TestSourceMustRespondAfterItsMarker(t *testing.T) {
	s := newStory(t)
	b := s.round(withEntry(s.pages(1, 2, 3), NewMarker(1, Source{3, 3}, setOf(5))))
	if b.Cursor.MayWait() {
		t.Fatal("the source is settled in the round of its marker")
	}
	pending := s.cursor
	if b := s.round(s.pages(1, 2, 3)); !b.Cursor.MayWait() {
		t.Fatal("the source is still pending")
	}
	s.cursor = pending
	pages := s.pages(1, 2, 3)
	pages[2].Disk = 33
	if b := s.round(pages); b.Cursor.NextReset() != setOf(5) {
		t.Fatal("a new disk has taken the place of the source")
	}
}

// A member with another topology may own other partitions than the coordinator believes.
func TestPagesOfAnotherTopologyAreNoQuorum(t *testing.T) {
	s := newStory(t)
	pages := s.pages(1, 2)
	if !s.round(pages).Cursor.IsCurrent {
		t.Fatal("two of three owners are no quorum")
	}
	pages[1].Layout++
	if s.round(pages).Cursor.IsCurrent {
		t.Fatal("pages of two topologies are a quorum")
	}
}

func TestMemberThatScanMissedDoesNotCount(t *testing.T) {
	s := newStory(t)
	s.cursor = Cursor{}
	for !s.round(s.pages(1, 2)).Cursor.IsCurrent {
	}
	unconfirmed := s.cursor
	if b := s.round(s.pages(1, 3)); b.Cursor.IsCurrent || b.Obstacle == nil {
		t.Fatal("the member counts although its keys were never listed")
	}
	s.round(s.pages(1, 3))
	if !s.round(s.pages(1, 3)).Cursor.IsCurrent {
		t.Fatal("the watcher has not scanned the members that remain")
	}
	s.cursor = unconfirmed
	for range 3 {
		if b := s.round(s.pages(1, 2, 3)); !b.Reset.IsEmpty() {
			t.Fatal("confirming a scan has caused a reset")
		}
	}
	if !s.round(s.pages(1, 3)).Cursor.IsCurrent {
		t.Fatal("the member does not count after the second scan")
	}
}

// An owner with a corrupt object cannot list its partition, but responds in all other rounds.
func TestFailedScanIsNotRepeatedAtOnce(t *testing.T) {
	s := newStory(t)
	s.cursor = Cursor{}
	countScans := func() (n int) {
		for range 20 {
			pages := s.pages(1, 2, 3)
			if !s.cursor.scanning.IsEmpty() {
				pages[2].Incomplete = setOf(5)
				n++
			}
			s.round(pages)
		}
		return n
	}
	if n := countScans(); n != 2 || !s.cursor.MayWait() {
		t.Fatalf("the watcher has scanned %d times", n)
	}
	s.now += time.Minute.Milliseconds()
	if n := countScans(); n != 1 {
		t.Fatalf("after a minute, the watcher has scanned %d times", n)
	}
}

// A second scan misses one owner, and another then receives a stream. That happens during a join.
func TestScanThatRestoresAQuorumIsNotDelayed(t *testing.T) {
	s := newStory(t)
	s.cursor = Cursor{}
	for !s.round(s.pages(1, 2)).Cursor.IsCurrent {
	}
	for !s.round(s.pages(1, 3)).Cursor.IsCurrent {
	}
	s.round(withEntry(s.pages(3, 1), NewMarker(1, Source{1, 1}, setOf(5))))
	for range 3 {
		pages := s.pages(3, 1, 2)
		pages[0].End, pages[0].Head = 101, 101
		s.round(pages)
	}
	if !s.cursor.IsCurrent {
		t.Fatal("the watcher is not current, although all owners respond")
	}
}

func TestUncoveredChangeNeedsAllOwners(t *testing.T) {
	key := []byte("b/k")
	change := NewChange(1, key, nil, []version.Sibling{{Dot: version.Dot{Actor: 9, Seq: 1}}})
	s := newStory(t)
	if b := s.round(withEntry(s.pages(1, 2), change)); len(b.Keys) > 0 || b.Cursor.IsCurrent {
		t.Fatal("a read that lacks the write has settled it")
	}
	stuck := s.cursor
	if b := s.round(withEntry(s.pages(1, 2, 3), change)); len(b.Keys) != 1 || !b.Cursor.IsCurrent {
		t.Fatal("a read of all owners has not settled it")
	}
	s.cursor = stuck
	s.now += time.Minute.Milliseconds()
	if b := s.round(withEntry(s.pages(1, 2), change)); b.Cursor.NextReset() != setOf(ring.PartitionOf(key)) {
		t.Fatal("the watcher has not given up after a minute")
	}
}

// Each page of the backlog has another marker of a member that has been removed.
func TestBacklogOfMarkersCausesOneResetPerMinute(t *testing.T) {
	for perRound, want := range map[time.Duration]int{time.Second: 1, 5 * time.Second: 2} {
		s, resets := newStory(t), 0
		for position := uint64(101); position < 125; position++ {
			pages := s.pages(1, 2, 3)
			pages[0].End, pages[0].Head = min(position, 120), 120
			if position <= 120 {
				pages[0].Entries = []Entry{NewMarker(1, Source{4, 4}, setOf(5))}
				pages[0].Entries[0].Position = position
			}
			s.now += perRound.Milliseconds()
			if s.round(pages).Reset == setOf(5) {
				resets++
			}
		}
		if resets != want || !s.cursor.IsCurrent {
			t.Errorf("rounds of %v: %d resets, want %d; current: %v", perRound, resets, want, s.cursor.IsCurrent)
		}
	}
}

func TestGapOfMemberThatScanMissed(t *testing.T) {
	for name, change := range map[string]func(*story, []Page){
		"nothing else": func(*story, []Page) {},
		"a second gap": func(_ *story, p []Page) { p[0].IsGap = true },
		"a lost disk":  func(_ *story, p []Page) { p[0].Disk = 11 },
		"a backlog":    func(_ *story, p []Page) { p[0].Head++ },
		"a marker":     func(_ *story, p []Page) { withEntry(p, NewMarker(1, Source{3, 3}, setOf(5))) },
		"a move":       func(s *story, _ []Page) { s.layout.parts[5].isAtRest = false },
	} {
		s := newStory(t)
		s.cursor = Cursor{}
		for !s.round(s.pages(1, 2)).Cursor.IsCurrent {
		}
		pages := s.pages(1, 2, 3)
		pages[2].IsGap = true
		change(s, pages)
		s.round(pages)
		isReset := !s.cursor.NextReset().IsEmpty()
		if isReset == (name == "nothing else") || s.cursor.scanning != allPartitions() {
			t.Errorf("with %s: reset %v, scanning %v", name, isReset, s.cursor.scanning)
		}
	}
}

func FuzzDecode(f *testing.F) {
	s := &story{layout: StandaloneLayout}
	c := Cursor{History: History{Cluster: 1}, journals: []journal{{streamed: setOf(3)}},
		scanning: allPartitions(), scanFrom: NewScanKey(1, testPrefix)}
	request, marker := c.Request(nil), NewMarker(1, Source{3, 3}, setOf(5))
	page := withEntry(s.pages(0), marker)[0]
	page.Listed = []Entry{NewChange(0, []byte("b/k"), nil, nil)}
	encoded := c.Encode(testPrefix)
	head := Response{History: c.History, Layout: s.layout}
	f.Add(encoded[:len(encoded)-checksumBytes], request.Encode())
	f.Add([]byte(nil), marker.AppendTo(nil))
	f.Add(encoded[:len(encoded)-checksumBytes],
		append(AppendResponse(nil, &head, &Request{Layout: s.layout.ID})[1:], page.Encode()...))
	f.Fuzz(func(t *testing.T, cursor, message []byte) {
		if e, err := DecodeEntry(message); err == nil && e.Millis >= 0 && !bytes.Equal(e.AppendTo(nil), message) {
			t.Errorf("the entry %+v has another encoding", e)
		}
		if r, err := DecodeRequest(message); err == nil {
			if again, err := DecodeRequest(r.Encode()); err != nil || !reflect.DeepEqual(r, again) {
				t.Errorf("the request %+v becomes %+v, %v", r, again, err)
			}
		}
		// A client can give any cursor a valid checksum.
		c, err := DecodeCursor(testPrefix, withChecksum(testPrefix, bytes.Clone(cursor)))
		if err != nil {
			c = Cursor{}
		}
		response, err := DecodeResponse(message, StandaloneLayout)
		if err != nil {
			return
		}
		r := NewRound(&c, response, Options{})
		keys, _ := r.NextReads()
		for _, key := range keys {
			r.Succeeded(key, nil, false)
		}
		b := r.End()
		b.Cursor.Encode(testPrefix)
	})
}
