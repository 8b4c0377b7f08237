package replication

import (
	"encoding/binary"
	"maps"
	"slices"
	"time"

	"kvd/replication/ring"
)

// Members report how far they are with the partitions that move: to the steward, who takes the next
// step when all are so far, and to nodes that wait to drop what they held. A report is everything
// there is to say, so it does not matter which one gets lost.
//
//	disk u64 | stored uvarint | flags u8 | n × (part u16 | what u8 | stamp uvarint | node u32)
//
// All numbers of fixed sizes are little endian. Disk 7 has stored epoch 5, keeps hints, and has all
// that node 0x01020304 had of partition 2 when that began to be copied in epoch 4:
//
//	07 00 00 00 00 00 00 00  05  01  02 00 01 04 04 03 02 01
type report struct {
	disk   uint64 // number of the disk; it may be another one soon
	stored uint64 // the last epoch that is in the store
	flags  uint8
	parts  map[ring.Partition]*progress
	isPast bool // it came by an earlier connection, so the node may have another disk by now
}

// progress is how far a member is with a partition, since its owners last changed.
type progress struct {
	stamp   uint64
	covered []uint32 // nodes of which it has all that they had; by number
	faulty  uint32   // the node whose store failed when it was copied last; 0: none
	dropped bool
}

const (
	reportsHints = 1 << 0 // it keeps objects or hints for others
	reportsFresh = 1 << 1 // the disk was empty when it came to this node
	reportsTier  = 1 << 2 // it may have an object store, and reads peerPulledCold
	reportsLevel = 4      // bits of the level of features that it reads come from there on

	hasCovered = 1
	hasDropped = 2
	hasFailed  = 3

	reportPause = 20 * time.Millisecond // between two, while there is more and more to say
	reportEvery = time.Second           // while partitions move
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

// level is that of the features that the member can read.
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

// at returns what is reported of a partition under a stamp. What was reported under another one
// counts no more.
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

// reports is what a core has heard, and is to tell, of moves.
type reports struct {
	own    report
	of     map[ring.NodeID]*report // the last of each member
	due    bool                    // there is something new to tell
	next   time.Duration           // no report before
	repeat time.Duration           // what was told is told again
}

// hasCovered notes that this node holds durably all that another one had of a partition that is
// being copied, or that it has left.
func (c *Core) hasCovered(part ring.Partition, whom ring.NodeID) {
	p := c.reports.own.at(part, c.place.Stamp(part))
	if p.faulty = 0; !slices.Contains(p.covered, whom.Number()) {
		p.covered, c.reports.due = append(p.covered, whom.Number()), true
	}
}

// hasFailed notes whose store has kept a partition from being copied; "" if none has.
func (c *Core) hasFailed(part ring.Partition, faulty ring.NodeID) {
	if faulty != "" {
		c.reports.own.at(part, c.place.Stamp(part)).faulty, c.reports.due = faulty.Number(), true
	}
}

// covers reports whether that is noted.
func (c *Core) covers(part ring.Partition, whom ring.NodeID) bool {
	p := c.reports.own.parts[part]
	return p != nil && p.stamp == c.place.Stamp(part) && slices.Contains(p.covered, whom.Number())
}

// hasDropped notes that this node has dropped a partition that it has left.
func (c *Core) hasDropped(part ring.Partition) {
	c.reports.own.at(part, c.place.Stamp(part)).dropped, c.reports.due = true, true
}

// pulledFromHere tells which nodes have everything of a partition that this node has left.
func (c *Core) pulledFromHere(part ring.Partition) func(ring.NodeID) bool {
	return func(id ring.NodeID) bool { return c.isCovered(part, id, c.self) }
}

// isCovered reports whether a member has said, under the present stamp, that it has all of a
// partition that another one had.
func (c *Core) isCovered(part ring.Partition, who, whom ring.NodeID) bool {
	p := c.progressOf(part, who)
	return p != nil && slices.Contains(p.covered, whom.Number())
}

// progressOf returns what a member has last said of a partition under the present stamp, nil if
// that is nothing.
func (c *Core) progressOf(part ring.Partition, who ring.NodeID) *progress {
	if r := c.reportOf(who); r != nil {
		if p := r.parts[part]; p != nil && p.stamp == c.place.Stamp(part) {
			return p
		}
	}
	return nil
}

// reportOf returns the last report of a member, unless it is of another disk than the member has.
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

// tickReport tells what is new, and while partitions move again and again what was told.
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

// reportMessage takes in what a member reports.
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
	if c.isOut() { // only others can tell: it may know the topology since it started
		c.effects = append(c.effects, Effect{Kind: EffectMembers, Members: c.place.Members})
	}
}
