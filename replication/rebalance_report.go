package replication

import (
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"kvd/replication/ring"
)

// A report is a member's progress with the partitions that are moving. It goes to the rebalance
// coordinator, which takes the next step when all members are ready for it, and to previous owners
// that wait to delete a partition. Each report is complete, so any of them may be lost.
//
//	disk u64 | stored uvarint | flags u8 | n × (part u16 | what u8 | stamp uvarint | node u32)
//
// Fixed-size numbers are little endian. For example, disk 7 has stored epoch 5, has pending hints,
// and has streamed partition 2, in partition epoch 4, from node 0x01020304:
//
//	07 00 00 00 00 00 00 00  05  01  02 00 01 04 04 03 02 01
type report struct {
	disk   uint64 // disk ID
	stored uint64 // latest epoch that is durable
	flags  uint8
	parts  map[ring.Partition]*progress
	isPast bool // received on an earlier connection; the disk may have changed
}

// progress is a member's progress with one partition in the partition epoch stamp.
type progress struct {
	stamp   uint64
	covered []uint32 // numbers of the nodes that it has streamed from completely
	faulty  uint32   // node whose storage error ended the last stream; 0: none
	dropped bool
}

const (
	reportsHints = 1 << 0 // it has pending hints
	reportsFresh = 1 << 1 // it started empty and is catching up
	reportsTier  = 1 << 2 // it may have an object store, and reads peerPulledCold
	reportsLevel = 4      // shift of the feature level that it supports

	hasCovered = 1
	hasDropped = 2
	hasFailed  = 3

	reportPause = 20 * time.Millisecond // minimum time between reports
	reportEvery = time.Second           // repetition while partitions move
)

func (r *report) appendTo(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint64(dst, r.disk)
	dst = append(binary.AppendUvarint(dst, r.stored), r.flags)
	for _, part := range slices.Sorted(maps.Keys(r.parts)) {
		p := r.parts[part]
		entry := func(what byte, node uint32) {
			dst = append(binary.LittleEndian.AppendUint16(dst, uint16(part)), what)
			dst = binary.AppendUvarint(dst, p.stamp)
			dst = binary.LittleEndian.AppendUint32(dst, node)
		}
		for _, node := range p.covered {
			entry(hasCovered, node)
		}
		if p.dropped {
			entry(hasDropped, 0)
		}
		if p.faulty != 0 {
			entry(hasFailed, p.faulty)
		}
	}
	return dst
}

// level returns the feature level that the member supports.
func (r *report) level() uint64 { return uint64(r.flags >> reportsLevel) }

func decodeReport(b []byte) (*report, error) {
	d := decode(b)
	r := &report{disk: d.Fixed64(), stored: d.Uvarint(), flags: d.Byte()}
	for len(d.Rest) > 0 && d.Reason == "" {
		part, what, stamp, node := d.Partition(), d.Byte(), d.Uvarint(), d.Fixed32()
		p := r.at(part, stamp)
		switch {
		case what == hasCovered && !slices.Contains(p.covered, node):
			p.covered = append(p.covered, node)
		case what == hasDropped && node == 0 && !p.dropped:
			p.dropped = true
		case what == hasFailed && node != 0 && p.faulty == 0:
			p.faulty = node
		default:
			d.Fail("empty report")
		}
	}
	if d.Reason != "" {
		return nil, &PeerMessageError{peerReport, d.Reason}
	}
	return r, nil
}

// at returns the progress of a partition in a partition epoch. It discards that of any other epoch.
func (r *report) at(part ring.Partition, stamp uint64) *progress {
	p := r.parts[part]
	if p == nil || p.stamp != stamp {
		p = &progress{stamp: stamp}
		if r.parts == nil {
			r.parts = make(map[ring.Partition]*progress)
		}
		r.parts[part] = p
	}
	return p
}

// reports holds this node's own report and those that it has received.
type reports struct {
	own    report
	of     map[ring.NodeID]*report // the latest report of each member
	due    bool                    // own has changed
	next   time.Duration           // earliest time of the next report
	repeat time.Duration           // when an unchanged report is repeated
}

// hasCovered records that this node has durably streamed a partition from a current or previous
// owner.
func (c *Core) hasCovered(part ring.Partition, whom ring.NodeID) {
	p := c.reports.own.at(part, c.place.Stamp(part))
	if p.faulty = 0; !slices.Contains(p.covered, whom.Number()) {
		p.covered, c.reports.due = append(p.covered, whom.Number()), true
	}
}

// hasFailed records the node whose storage error has ended a stream. It ignores "".
func (c *Core) hasFailed(part ring.Partition, faulty ring.NodeID) {
	if faulty != "" {
		c.reports.own.at(part, c.place.Stamp(part)).faulty, c.reports.due = faulty.Number(), true
	}
}

// covers reports whether hasCovered was called for the source in the current partition epoch.
func (c *Core) covers(part ring.Partition, whom ring.NodeID) bool {
	p := c.reports.own.parts[part]
	return p != nil && p.stamp == c.place.Stamp(part) && slices.Contains(p.covered, whom.Number())
}

// hasDropped records that this node has deleted a partition that has moved away.
func (c *Core) hasDropped(part ring.Partition) {
	c.reports.own.at(part, c.place.Stamp(part)).dropped, c.reports.due = true, true
}

// pulledFromHere returns a predicate for the nodes that have streamed a partition from this node.
func (c *Core) pulledFromHere(part ring.Partition) func(ring.NodeID) bool {
	return func(id ring.NodeID) bool { return c.isCovered(part, id, c.self) }
}

// isCovered reports whether who has reported, in the current partition epoch, that it has streamed
// the partition from whom.
func (c *Core) isCovered(part ring.Partition, who, whom ring.NodeID) bool {
	p := c.progressOf(part, who)
	return p != nil && slices.Contains(p.covered, whom.Number())
}

// progressOf returns a member's progress with a partition in the current partition epoch, or nil.
func (c *Core) progressOf(part ring.Partition, who ring.NodeID) *progress {
	if r := c.reportOf(who); r != nil {
		if p := r.parts[part]; p != nil && p.stamp == c.place.Stamp(part) {
			return p
		}
	}
	return nil
}

// reportOf returns a member's latest report, or nil if that came from a disk other than the one in
// the topology.
func (c *Core) reportOf(id ring.NodeID) *report {
	if id == c.self {
		return &c.reports.own
	}
	r := c.reports.of[id]
	if m, ok := c.place.Member(id); r == nil || !ok || m.Disk != 0 && m.Disk != r.disk {
		return nil
	}
	return r
}

// tickReport sends the report when it has changed, and periodically while partitions move.
func (c *Core) tickReport() {
	r := &c.reports
	if c.topology == nil || c.now.Since < r.next || !r.due && c.now.Since < r.repeat {
		return
	}
	r.due, r.next, r.repeat = false, c.now.Since+reportPause, never
	for part, p := range r.own.parts {
		if p.stamp != c.place.Stamp(part) {
			delete(r.own.parts, part)
		}
	}
	self, _ := c.place.Member(c.self)
	if c.place.IsMoving() || len(r.own.parts) > 0 || self.State != ring.Full {
		r.repeat = c.now.Since + reportEvery
	}
	to := []ring.NodeID{c.rebalanceCoordinator()}
	for part, p := range r.own.parts {
		if m := c.place.Move(part); m != nil && len(p.covered) > 0 {
			to = append(to, m.Left...)
		}
	}
	slices.Sort(to)
	for _, id := range slices.Compact(to) {
		c.sendReport(id)
	}
}

func (c *Core) sendReport(to ring.NodeID) {
	if c.topology == nil || c.links[to] == nil {
		return
	}
	r := &c.reports.own
	r.disk, r.stored, r.flags = c.cfg.Disk, c.stored, ring.Features<<reportsLevel
	if c.replica.Hints().Total() > 0 {
		r.flags |= reportsHints
	}
	if c.startedEmpty {
		r.flags |= reportsFresh
	}
	if c.replica.HasRemoteTables() {
		r.flags |= reportsTier
	}
	c.send(to, ClassRequest, &peerMessage{kind: peerReport, body: r.appendTo(nil)})
}

// reportMessage handles a member's report.
func (c *Core) reportMessage(from ring.NodeID, m *peerMessage) {
	r, err := decodeReport(m.body)
	if err != nil {
		c.Counts.Malformed++
		return
	}
	c.reports.of[from] = r
	c.link(from).showsVersion(false)
	c.steering.due = true
	c.link(from).replaced = c.isReplaced(from, r.disk, r.flags&reportsFresh != 0)
	if c.isOut() { // detectable only through reports; the topology may be unchanged
		c.effects = append(c.effects, Effect{Kind: EffectMembers, Members: c.place.Members})
	}
}
