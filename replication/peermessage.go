package replication

import (
	"encoding/binary"
	"fmt"

	"kvd/lsm"
	"kvd/replication/fields"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// peerKind is the first byte of a peer message. These are wire values, and must not be renumbered.
type peerKind uint8

const (
	peerWrite     peerKind = 1  // merge an object, or those of a batch
	peerWriteAck  peerKind = 2  // its outcome
	peerRead      peerKind = 3  // an object, or its digest
	peerReadAck   peerKind = 4  //
	peerForward   peerKind = 5  // a forwarded client request
	peerForwarded peerKind = 6  // its response
	peerGossip    peerKind = 7  // heartbeats
	peerStale     peerKind = 8  // the receiver's placement is outdated (older releases)
	peerSummary   peerKind = 9  // one hash of the trees of all shared partitions
	peerRoots     peerKind = 10 // the root of each shared partition
	peerLeaves    peerKind = 11 // the leaves of one partition
	peerDigests   peerKind = 12 // keys and digests of the leaves that differ
	peerWant      peerKind = 13 // requests objects by key
	peerCollect   peerKind = 14 // checks tombstones for garbage collection
	peerCollected peerKind = 15 // those that the sender has too
	peerForget    peerKind = 16 // purges them
	peerScan      peerKind = 17 // a page of a partition
	peerPage      peerKind = 18 //

	peerScanDigest peerKind = 19 // the digest of a page of a partition
	peerPageDigest peerKind = 20 //

	peerTopology peerKind = 21 // the current topology; if empty, a request for it
	peerRegister peerKind = 22 // topology consensus: package register
	peerReport   peerKind = 23 // the sender's rebalancing progress
	peerPull     peerKind = 24 // requests the objects that the sender lacks
	peerPulled   peerKind = 25 //
	peerLine     peerKind = 26 // forced recovery: recovery_message.go
	peerClock    peerKind = 27 // wall clock query or response
	peerCas      peerKind = 28 // Paxos of linearizable buckets: package cas
	peerRecords  peerKind = 29 // a page of Paxos records, or a request for one
	peerCopies   peerKind = 30 // repaired Paxos records; if empty, their rejection

	// peerPulledCold is peerPulled with a bitmap of the remote objects (stream_tiering.go). It is
	// sent only to a node that has reported an object store.
	peerPulledCold peerKind = 31
)

const peerKinds = 32

var peerKindNames = [peerKinds]string{"invalid", "write", "write-ack", "read", "read-ack",
	"forward", "forwarded", "gossip", "stale", "summary", "roots", "leaves", "digests", "want",
	"collect", "collected", "forget", "scan", "page", "scan-digest", "page-digest",
	"topology", "register", "report", "pull", "pulled", "line", "clock", "cas", "records", "copies",
	"pulled-cold"}

func (k peerKind) String() string {
	if k < peerKinds {
		return peerKindNames[k]
	}
	return fmt.Sprintf("peer-kind(%d)", uint8(k))
}

// ack is the status in a response to a peer. These are wire values.
type ack uint8

const (
	ackOK         ack = 0
	ackFailed     ack = 1 // storage error; the outcome is unknown
	ackFull       ack = 2 // the disk is full, or there are too many hints
	ackCorrupt    ack = 3 // the requested data is corrupt
	ackOverloaded ack = 4
	ackStale      ack = 5 // the nodes have different partition epochs
)

const (
	flagDigest  = 1 << 0 // read: send only the digest
	flagRepair  = 1 << 1 // write: a repair, not a client's write
	flagFound   = 1 << 2 // read ack: there is an object
	flagMore    = 1 << 3 // page, digests: there is more
	flagHandoff = 1 << 4 // write: hinted handoff
	flagAny     = 1 << 5 // collected: the partition has pending hints
	flagReply   = 1 << 6 // summary, roots, clock: a response, not a request
	flagsKnown  = 1<<7 - 1
)

// PeerMessageError reports a peer message that cannot be decoded.
type PeerMessageError struct {
	Kind   peerKind
	Reason string
}

func (e *PeerMessageError) Error() string {
	return fmt.Sprintf("malformed %v message between nodes: %s", e.Kind, e.Reason)
}

// peerMessage is a message between nodes. The kind determines which fields are encoded:
//
//	kind u8 | cluster u64 little endian | epoch uvarint | id uvarint | fields
//
// The slices of a decoded message alias its encoding.
type peerMessage struct {
	kind    peerKind
	cluster uint64
	epoch   uint64
	id      uint64 // of the request; the response repeats it

	flags      uint8
	ack        ack
	durability lsm.Durability
	part       ring.Partition
	target     uint32 // write: the owner, if the receiver is a fallback replica
	millis     uint64 // forward: time left; pulled: throttling delay; clock: wall clock
	digest     uint64 // 0 in a write ack
	limit      uint64
	key        []byte
	upper      []byte
	object     []byte
	body       []byte
	// entries are keys with digests or objects. In a write, they are the further objects of a
	// batch.
	entries []replica.Entry
}

// about returns the partition of a message that requires both nodes to agree on the partition's
// owners.
func (m *peerMessage) about() (part ring.Partition, ok bool) {
	switch m.kind {
	case peerWrite, peerRead:
		return ring.PartitionOf(m.key), true
	case peerLeaves, peerDigests, peerWant, peerCollect, peerCollected, peerForget, peerScan,
		peerScanDigest, peerPull, peerCas, peerRecords, peerCopies:
		return m.part, true
	}
	return 0, false
}

// messageHeadBytes is an upper bound on the size of a message's fixed fields and length prefixes.
const messageHeadBytes = 64

// bytes returns an upper bound on the size of the encoding.
func (m *peerMessage) bytes() int {
	return messageHeadBytes + len(m.key) + len(m.upper) + len(m.object) + len(m.body) +
		entriesBytes(m.entries)
}

// entriesBytes returns an upper bound on the size of entries in a message.
func entriesBytes(entries []replica.Entry) (n int) {
	for i := range entries {
		n += len(entries[i].Key) + len(entries[i].Object) + replica.MaxEntryOverhead
	}
	return n
}

func (m *peerMessage) appendTo(dst []byte) []byte {
	dst = append(dst, byte(m.kind))
	dst = binary.LittleEndian.AppendUint64(dst, m.cluster)
	dst = binary.AppendUvarint(dst, m.epoch)
	dst = binary.AppendUvarint(dst, m.id)
	switch m.kind {
	case peerWrite:
		dst = append(dst, m.flags, byte(m.durability))
		dst = binary.LittleEndian.AppendUint32(dst, m.target)
		dst = fields.AppendField(dst, m.key)
		dst = fields.AppendField(dst, m.object)
		dst = m.appendEntries(dst)
	case peerWriteAck, peerPageDigest:
		dst = append(dst, byte(m.ack))
		dst = binary.LittleEndian.AppendUint64(dst, m.digest)
	case peerRead:
		dst = append(dst, m.flags)
		dst = fields.AppendField(dst, m.key)
	case peerReadAck:
		dst = append(dst, m.flags, byte(m.ack))
		dst = binary.LittleEndian.AppendUint64(dst, m.digest)
		dst = fields.AppendField(dst, m.object)
	case peerForward:
		dst = binary.AppendUvarint(dst, m.millis)
		dst = fields.AppendField(dst, m.body)
	case peerForwarded, peerGossip, peerStale, peerTopology, peerRegister, peerReport,
		peerLine:
		dst = fields.AppendField(dst, m.body)
	case peerCas, peerRecords, peerCopies:
		dst = m.appendCas(dst)
	case peerSummary:
		dst = append(dst, m.flags)
		dst = binary.LittleEndian.AppendUint64(dst, m.digest)
	case peerClock:
		dst = binary.AppendUvarint(append(dst, m.flags), m.millis)
	case peerRoots:
		dst = append(dst, m.flags)
		dst = fields.AppendField(dst, m.body)
	case peerLeaves:
		dst = binary.LittleEndian.AppendUint16(dst, uint16(m.part))
		dst = fields.AppendField(dst, m.key)
		dst = fields.AppendField(dst, m.body)
	case peerDigests, peerWant, peerCollect, peerCollected, peerForget, peerPage:
		dst = append(dst, m.flags, byte(m.ack))
		dst = binary.LittleEndian.AppendUint16(dst, uint16(m.part))
		dst = fields.AppendField(dst, m.key)
		dst = fields.AppendField(dst, m.body)
		dst = m.appendEntries(dst)
	case peerScan, peerScanDigest, peerPull:
		dst = binary.LittleEndian.AppendUint16(dst, uint16(m.part))
		dst = fields.AppendField(dst, m.key)
		dst = fields.AppendField(dst, m.upper)
		dst = binary.AppendUvarint(dst, m.limit)
		if m.kind == peerPull {
			dst = binary.LittleEndian.AppendUint64(dst, m.digest)
			dst = fields.AppendField(dst, m.body)
		}
	case peerPulled, peerPulledCold:
		dst = m.appendPulled(dst)
	}
	return dst
}

func (m *peerMessage) appendPulled(dst []byte) []byte {
	dst = append(dst, m.flags, byte(m.ack))
	dst = binary.LittleEndian.AppendUint16(dst, uint16(m.part))
	dst = fields.AppendField(dst, m.key)
	dst = fields.AppendField(dst, m.upper)
	dst = binary.AppendUvarint(dst, m.millis)
	if m.kind == peerPulledCold {
		dst = fields.AppendField(dst, m.body)
	}
	return m.appendEntries(dst)
}

func (d *decoder) pulled(m *peerMessage) {
	m.flags, m.ack = d.flags(), d.ack()
	m.part = d.Partition()
	m.key, m.upper = d.Field(), d.Field()
	m.millis = d.Uvarint()
	if m.kind == peerPulledCold {
		m.body = d.Field()
	}
	m.entries = d.entries(m.kind, m.part)
	if m.kind == peerPulledCold && len(m.body) != (len(m.entries)+7)/8 {
		d.Fail("bitmap length does not match the number of objects")
	}
}

// hasObjects reports whether the entries of a message are objects.
func (k peerKind) hasObjects() bool {
	return k == peerWrite || k == peerPage || k == peerPulled || k == peerPulledCold ||
		k == peerRecords || k == peerCopies
}

// appendEntries appends the entries, which extend to the end of the message. Each has a key, and
// either the object or its digest and timestamp.
func (m *peerMessage) appendEntries(dst []byte) []byte {
	for _, e := range m.entries {
		dst = fields.AppendField(dst, e.Key)
		if m.kind.hasObjects() {
			dst = fields.AppendField(dst, e.Object)
			continue
		}
		dst = binary.LittleEndian.AppendUint64(dst, e.Digest)
		dst = binary.LittleEndian.AppendUint64(dst, uint64(e.Stamp))
	}
	return dst
}

// appendCas appends the fields of the messages of linearizable buckets.
func (m *peerMessage) appendCas(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint16(append(dst, m.flags), uint16(m.part))
	dst = fields.AppendField(dst, m.body)
	if m.kind == peerCas {
		return dst
	}
	dst = fields.AppendField(fields.AppendField(dst, m.key), m.upper)
	return m.appendEntries(binary.AppendUvarint(dst, m.digest))
}

func (d *decoder) cas(m *peerMessage) {
	m.flags, m.part, m.body = d.flags(), d.Partition(), d.Field()
	if m.kind == peerCas {
		return
	}
	m.key, m.upper, m.digest = d.Field(), d.Field(), d.Uvarint()
	m.entries = d.entries(m.kind, m.part)
}

func decodePeerMessage(msg []byte) (m peerMessage, err error) {
	d := decode(msg)
	m.kind = peerKind(d.Byte())
	m.cluster = d.Fixed64()
	m.epoch = d.Uvarint()
	m.id = d.Uvarint()
	switch m.kind {
	case peerWrite:
		m.flags, m.durability, m.target = d.flags(), d.Durability(), d.Fixed32()
		m.key, m.object = d.objectKey(), d.Field()
		m.entries = d.entries(m.kind, ring.PartitionOf(m.key))
	case peerWriteAck, peerPageDigest:
		m.ack = d.ack()
		m.digest = d.Fixed64()
	case peerRead:
		m.flags, m.key = d.flags(), d.objectKey()
	case peerReadAck:
		m.flags, m.ack = d.flags(), d.ack()
		m.digest = d.Fixed64()
		m.object = d.Field()
	case peerForward:
		m.millis, m.body = d.Uvarint(), d.Field()
	case peerForwarded, peerGossip, peerStale, peerTopology, peerRegister, peerReport,
		peerLine:
		m.body = d.Field()
		if (m.kind == peerForwarded || m.kind == peerRegister) && len(m.body) == 0 {
			d.Fail("empty body")
		}
	case peerCas, peerRecords, peerCopies:
		d.cas(&m)
	case peerSummary:
		m.flags = d.flags()
		m.digest = d.Fixed64()
	case peerClock:
		m.flags, m.millis = d.flags(), d.Uvarint()
	case peerRoots:
		m.flags = d.flags()
		m.body = d.Field()
	case peerLeaves:
		m.part = d.Partition()
		m.key, m.body = d.Field(), d.Field()
	case peerDigests, peerWant, peerCollect, peerCollected, peerForget, peerPage:
		m.flags, m.ack = d.flags(), d.ack()
		m.part = d.Partition()
		m.key, m.body = d.Field(), d.Field()
		m.entries = d.entries(m.kind, m.part)
	case peerScan, peerScanDigest, peerPull:
		m.part = d.Partition()
		m.key, m.upper = d.Field(), d.Field()
		m.limit = d.Uvarint()
		if m.kind == peerPull {
			m.digest, m.body = d.Fixed64(), d.sums()
		}
	case peerPulled, peerPulledCold:
		d.pulled(&m)
	default:
		d.Fail("unknown kind")
	}
	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return peerMessage{}, &PeerMessageError{m.kind, d.Reason}
	}
	return m, nil
}

func (d *decoder) entries(kind peerKind, part ring.Partition) (all []replica.Entry) {
	for len(d.Rest) > 0 {
		if len(all) == wire.MaxPageEntries {
			d.Fail("too many entries")
			return nil
		}
		e := replica.Entry{Part: part, Key: d.objectKey()}
		if kind.hasObjects() {
			e.Object = d.Field()
		} else {
			e.Digest, e.Stamp = d.Fixed64(), version.Stamp(d.Fixed64())
		}
		if kind == peerWrite && ring.PartitionOf(e.Key) != part {
			d.Fail("batch spans several partitions")
		}
		all = append(all, e)
	}
	return all
}

func (d *decoder) sums() []byte {
	b := d.Field()
	if len(b)%replica.HashBytes != 0 {
		d.Fail("truncated hash")
	}
	return b
}

func (d *decoder) objectKey() []byte {
	key := d.Field()
	if d.Reason == "" && (len(key) == 0 || len(key) > wire.MaxObjectKeyBytes) {
		d.Fail("invalid key size")
	}
	return key
}

func (d *decoder) flags() uint8 {
	b := d.Byte()
	if b&^flagsKnown != 0 {
		d.Fail("unknown flags")
	}
	return b
}

func (d *decoder) ack() ack {
	b := ack(d.Byte())
	if b > ackStale {
		d.Fail("unknown outcome")
	}
	return b
}

// decoder adds the field types of peer messages to wire.Decoder.
type decoder struct{ wire.Decoder }

func decode(msg []byte) decoder { return decoder{wire.Decode(msg)} }
