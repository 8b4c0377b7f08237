package settled

import (
	"bytes"
	"encoding/binary"
	"slices"

	"kvd/replication/fields"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// The body of a MsgStamps is a request, and that of a MsgStamped has reports on some of its
// entries. A peer sends further ones for the objects that it has to read from its disk.
//
//	request: number u16 | entries
//	entry:   partition u16 | leaf u8 | flags u8 | with entryWantsObject: key field
//	reports: number u16 | ( entry uvarint | stamp u64 | copied uvarint | has object u8 | object )*
//	object:  outcome u8 | generation uvarint | encoding field
const (
	requestHeadBytes = 2
	entryBytes       = 4

	entryIsRecord    = 1 << 0
	entryWantsObject = 1 << 1

	// flagTwice makes the peer report only the stamps that it had at one and the same moment.
	flagTwice = env.FlagDigest

	// maxReportedBytes limits the objects for one request, which must fit in the queue of the peer.
	maxReportedBytes = 2 << 20
)

func appendRequestHead(dst []byte, number int) []byte {
	return binary.LittleEndian.AppendUint16(dst, uint16(number))
}

// appendEntry appends an entry. key is nil unless the object is wanted.
func appendEntry(dst []byte, l replica.Leaf, key []byte) []byte {
	var flags byte
	if l.IsRecord {
		flags = entryIsRecord
	}
	dst = binary.LittleEndian.AppendUint16(dst, uint16(l.Part))
	if key == nil {
		return append(dst, l.Index, flags)
	}
	return fields.AppendField(append(dst, l.Index, flags|entryWantsObject), key)
}

// query is an entry as the peer sees it.
type query struct {
	replica.Leaf
	key []byte // nil unless the object is wanted
	replica.Report
}

// decodeRequest returns queries whose keys alias body. It may use the memory of dst.
func decodeRequest(dst []query, body []byte) (number int, queries []query, ok bool) {
	d := fields.Decoder{Rest: body}
	if head := d.Take(requestHeadBytes); head != nil {
		number = int(binary.LittleEndian.Uint16(head))
	}
	queries = slices.Grow(dst[:0], min(len(d.Rest)/entryBytes, maxCollectionKeys))
	for len(d.Rest) >= entryBytes && len(queries) < maxCollectionKeys {
		b := d.Take(entryBytes)
		q := query{Leaf: replica.Leaf{Part: ring.Partition(binary.LittleEndian.Uint16(b)),
			Index: b[2], IsRecord: b[3]&entryIsRecord != 0}}
		if b[3]&entryWantsObject != 0 {
			q.key = d.Field()
			if len(q.key) == 0 || replica.LeafOf(q.key, q.IsRecord) != q.Leaf {
				return 0, nil, false
			}
		}
		if q.Part >= ring.Partitions || b[3] > entryIsRecord|entryWantsObject {
			return 0, nil, false
		}
		queries = append(queries, q)
	}
	return number, queries, d.Reason == "" && len(d.Rest) == 0
}

// report is the response to one entry.
type report struct {
	entry int
	replica.Report
	hasObject  bool
	outcome    replica.ProbeOutcome
	generation uint64
	object     []byte
}

func (r *report) appendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(binary.AppendUvarint(dst, uint64(r.entry)), r.Stamp)
	dst = binary.AppendUvarint(dst, r.Copied)
	if !r.hasObject {
		return append(dst, 0)
	}
	dst = binary.AppendUvarint(append(dst, 1, byte(r.outcome)), r.generation)
	return fields.AppendField(dst, r.object)
}

// decodeReport returns a report whose object aliases the input.
func decodeReport(d *fields.Decoder) (r report) {
	r.entry = int(min(d.Uvarint(), maxCollectionKeys))
	r.Stamp = d.Fixed64()
	r.Copied = d.Uvarint()
	if r.hasObject = d.Byte() != 0; r.hasObject {
		r.outcome = replica.ProbeOutcome(d.Byte())
		r.generation = d.Uvarint()
		r.object = d.Field()
	}
	return r
}

// takeStamps sets the reports of the queries. If isTwice is set, it keeps only those that a second
// pass confirms, all of which were valid between the two passes.
func takeStamps(queries []query, isTwice bool, take func(replica.Leaf) replica.Report) {
	for i := range queries {
		queries[i].Report = take(queries[i].Leaf)
	}
	for i := 0; isTwice && i < len(queries); i++ {
		if q := &queries[i]; q.Stamp != 0 && take(q.Leaf).Stamp != q.Stamp {
			q.Report = replica.Report{}
		}
	}
}

// peerRequest is a request whose objects are being read.
type peerRequest struct {
	number   int
	queries  []query
	unsent   []byte          // the beginning of the first response
	uncached []replica.Probe // those that wait for a Work that reads the disk
	bytes    int             // of the objects that have been sent
}

// peerQueries handles a MsgStamps.
func (r *Reader) peerQueries(from ring.NodeID, m *env.Message) {
	e := r.env
	number, queries, ok := decodeRequest(make([]query, 0, fewQueries), m.Body)
	if !ok {
		e.Counts.Malformed++
		return
	}
	for i := range queries {
		e.Replica.PrefetchLeaf(queries[i].Leaf)
	}
	takeStamps(queries, m.Flags&flagTwice != 0, func(l replica.Leaf) replica.Report {
		if !mayCollect(e, l.Part) || !r.counts(l.Part) {
			return replica.Report{}
		}
		return e.Replica.Report(l, e.Place.EpochOf(l.Part))
	})

	var keys replica.Arena
	var probes []replica.Probe
	body := make([]byte, 0, requestHeadBytes+fewQueries*usualReportBytes)
	body = slices.Grow(appendRequestHead(body, number), len(queries)*usualReportBytes)
	for i := range queries {
		if q := &queries[i]; q.key != nil && q.Stamp != 0 {
			probes = append(probes, replica.Probe{Key: keys.Copy(q.key), Leaf: q.Leaf,
				Stamp: q.Stamp, Epoch: e.Place.EpochOf(q.Part), Index: int32(i)})
		} else {
			body = (&report{entry: i, Report: q.Report}).appendTo(body)
		}
	}
	if len(probes) == 0 {
		e.Send(from, env.ClassRequest, &env.Message{Kind: env.MsgStamped, ID: m.ID, Body: body})
		return
	}

	// The stamps wait for the objects that are in memory, with which they share a message.
	request := &peerRequest{number: number, queries: make([]query, len(queries)),
		unsent: append([]byte(nil), body...)}
	copy(request.queries, queries)
	startProbes(e, probes, false, nil, func(w *replica.Work) {
		w.For, w.From, w.ID = env.ForPeerProbe, from, m.ID
		replica.SetProbeState(w, request)
	})
}

const (
	usualReportBytes = 12
	fewQueries       = 8 // are decoded on the stack
)

// probedForPeer sends the objects that a Work has read, and continues with the others. Each
// request has one Work at a time, because stateless shards run concurrently.
func (r *Reader) probedForPeer(w *replica.Work) {
	e := r.env
	a := replica.ProbeState(w).(*peerRequest)
	body := a.unsent
	if a.unsent = nil; body == nil {
		body = appendRequestHead(nil, a.number)
	}

	add := func(p *replica.Probe) {
		a.bytes += len(p.Object)
		body = (&report{entry: int(p.Index), Report: a.queries[p.Index].Report, hasObject: true,
			outcome: p.Outcome, generation: p.Generation, object: p.Object}).appendTo(body)
	}
	left, uncached := sortProbes(w, add)
	a.uncached = append(a.uncached, uncached...)
	if a.bytes > maxReportedBytes {
		for _, p := range append(left, a.uncached...) {
			p.Outcome = replica.ProbeUnread
			add(&p)
		}
		left, a.uncached = nil, nil
	}
	e.Send(w.From, env.ClassRequest, &env.Message{Kind: env.MsgStamped, ID: w.ID, Body: body})

	fromDisk := len(left) == 0
	if n := min(len(a.uncached), replica.MaxDiskProbes); fromDisk {
		left, a.uncached = a.uncached[:n:n], a.uncached[n:]
	}
	startProbes(e, left, fromDisk, nil, func(next *replica.Work) {
		next.For, next.From, next.ID = w.For, w.From, w.ID
		replica.SetProbeState(next, a)
	})
}

// peerReports handles a MsgStamped.
func (r *Reader) peerReports(from ring.NodeID, m *env.Message) {
	e := r.env
	e.Link(from).Replied(e.Now.Since)
	c, ok := e.Ops[m.ID].(*collection)
	if !ok || len(m.Body) < requestHeadBytes {
		return
	}
	number := int(binary.LittleEndian.Uint16(m.Body))
	if number >= len(c.requests) || c.requests[number].to != from {
		return
	}

	a := &c.requests[number]
	if !a.hasResponse {
		a.hasResponse = true
		e.Link(from).Confirms.NoteResponse(e.Now.Since, e.Now.Since-a.sent)
	}
	d := fields.Decoder{Rest: m.Body[requestHeadBytes:]}
	if a.wantsObjects {
		d.Rest = bytes.Clone(d.Rest)
	}
	for len(d.Rest) > 0 {
		next := decodeReport(&d)
		if d.Reason != "" || next.entry >= len(a.entries) ||
			(next.Stamp != 0 && next.hasObject != a.entries[next.entry].wantsObject) {
			e.Counts.Malformed++
			break
		}
		c.reported(e, number, &next)
	}
	c.probe(e, false)
}
