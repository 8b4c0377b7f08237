package env

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"kvd/lsm"
	"kvd/replication/fields"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file defines the messages between cluster members, and their encoding. All kinds share the
// struct Message, and each uses only some of its fields. Message.AppendTo shows which, and the
// subsystem that handles a kind defines what they mean.

// Kind is the first byte of a peer message. These are wire values, and must not be renumbered.
type Kind uint8

const (
	MsgWrite     Kind = 1  // merge an object, or those of a batch
	MsgWriteAck  Kind = 2  // its outcome
	MsgRead      Kind = 3  // an object, or its digest
	MsgReadAck   Kind = 4  // its response
	MsgForward   Kind = 5  // a forwarded client request
	MsgForwarded Kind = 6  // its response
	MsgGossip    Kind = 7  // heartbeats
	MsgStale     Kind = 8  // the receiver's placement is outdated (older releases)
	MsgSummary   Kind = 9  // one hash of the trees of all shared partitions
	MsgRoots     Kind = 10 // the root of each shared partition
	MsgLeaves    Kind = 11 // the leaves of one partition
	MsgDigests   Kind = 12 // keys and digests of the leaves that differ
	MsgWant      Kind = 13 // requests objects by key
	MsgCollect   Kind = 14 // checks tombstones for garbage collection
	MsgCollected Kind = 15 // those that the sender has too
	MsgPurge     Kind = 16 // purges them
	MsgScan      Kind = 17 // requests a page of a partition
	MsgPage      Kind = 18 // its response

	MsgScanDigest Kind = 19 // requests the digest of a page of a partition
	MsgPageDigest Kind = 20 // its response

	MsgTopology Kind = 21 // the current topology; if empty, a request for it
	MsgRegister Kind = 22 // topology consensus: package register
	MsgReport   Kind = 23 // the sender's rebalancing progress
	MsgPull     Kind = 24 // requests the objects that the sender lacks
	MsgPulled   Kind = 25 // a page of those objects
	MsgRecovery Kind = 26 // forced recovery: package topology
	MsgClock    Kind = 27 // wall clock query or response
	MsgPaxos    Kind = 28 // Paxos of linearizable buckets: package cas
	MsgRecords  Kind = 29 // a page of Paxos records, or a request for one
	MsgCopies   Kind = 30 // repaired Paxos records; if empty, their rejection

	// MsgPulledCold is MsgPulled with a bitmap of the remote objects (package repair). It is
	// sent only to a node that has reported an object store.
	MsgPulledCold Kind = 31

	// MsgUsers replicates the user policy (package topology). It is sent only after all members
	// have reported the feature level ring.Users.
	MsgUsers Kind = 32

	// MsgCheckpoint coordinates the checkpoints of a backup (package checkpoint). It is meant
	// only for members that support the feature level ring.Transactions.
	MsgCheckpoint Kind = 33

	// MsgConfirm is a list of Confirms, or the response to it. It is sent only to a node that has
	// reported the protocol version SharedConfirms.
	MsgConfirm Kind = 34

	// These serve the change feed (package feedserver), at the feature level ring.ChangeFeeds.
	MsgJournal Kind = 35 // a page of the journal, or a request for one
	MsgAwait   Kind = 36 // waits for a new entry in the journal, or reports one

	// MsgCacheFull asks the receiver to delay the writes of cache buckets for a moment. It is
	// sent only at the feature level ring.Caches.
	MsgCacheFull Kind = 37

	// These and their responses are sent only to a node with the protocol version Failover.
	MsgPing     Kind = 38 // its ID is the sender's monotonic time
	MsgStopping Kind = 39 // the sender is about to stop, and should get no further requests
	MsgSearch   Kind = 40 // an attempt.Search for the receiver to advance

	// MsgScanSpan requests the pages of several partitions, which the Body of a MsgPage returns. It
	// needs the protocol version ScanSpans.
	MsgScanSpan Kind = 41

	// MsgCompleteCommit asks the leader of a partition to propose its commit record again. It has
	// no response, and is sent only at the feature level ring.LRUCaches.
	MsgCompleteCommit Kind = 42
)

// Kinds is the number of built-in kinds, including the invalid kind 0.
const Kinds = 43

// kindNames is indexed by Kind. Three names differ from their constants: "forget" is MsgPurge,
// "line" is MsgRecovery, and "cas" is MsgPaxos.
var kindNames = [Kinds]string{"invalid", "write", "write-ack", "read", "read-ack",
	"forward", "forwarded", "gossip", "stale", "summary", "roots", "leaves", "digests", "want",
	"collect", "collected", "forget", "scan", "page", "scan-digest", "page-digest",
	"topology", "register", "report", "pull", "pulled", "line", "clock", "cas", "records", "copies",
	"pulled-cold", "users", "checkpoint", "confirm", "journal", "await", "cache-full",
	"ping", "stopping", "search", "scan-span", "complete-commit"}

func (k Kind) String() string {
	if k < Kinds {
		return kindNames[k]
	}
	return fmt.Sprintf("peer-kind(%d)", uint8(k))
}

// Ack is the status in a response to a peer. These are wire values.
type Ack uint8

const (
	AckOK         Ack = 0
	AckFailed     Ack = 1 // storage error; the outcome is unknown
	AckFull       Ack = 2 // the disk is full, writes are suspended, or there are too many hints
	AckCorrupt    Ack = 3 // the requested data is corrupt
	AckOverloaded Ack = 4
	AckStale      Ack = 5 // the nodes have different partition epochs
	// AckApplied precedes the AckOK of a write with FlagCompare if the replica has values that the
	// write does not replace. The coordinator then learns of them without waiting for the sync.
	AckApplied Ack = 6
)

// These are the bits of Message.Flags. A node rejects a message with a bit that it does not know,
// so each later flag reuses a bit that has no meaning in its kind of message.
const (
	FlagDigest  = 1 << 0 // read: send only the digest
	FlagRepair  = 1 << 1 // write: a repair, not a client's write
	FlagFound   = 1 << 2 // read ack: the object is included; it is empty for an absent key
	FlagMore    = 1 << 3 // page, digests: there is more
	FlagHandoff = 1 << 4 // write: hinted handoff
	FlagAny     = 1 << 5 // collected: the partition has pending hints
	FlagReply   = 1 << 6 // in a kind that is used in both directions: a response
	flagsKnown  = 1<<7 - 1

	// FlagSynced makes the receiver of a read sync before it responds. It needs the feature level
	// ring.ChangeFeeds, because older releases ignore the bit.
	FlagSynced = FlagRepair
	// FlagCompare asks the receiver of a write to report the stored values that the write does not
	// replace; see package overwrite. Older releases ignore this bit in a write.
	FlagCompare = FlagFound
	// FlagUnused is set in the MsgPaxos with which an acceptor closes a round, if it has never
	// stored an object of the partition and knows of no purge. Older releases ignore the bit there.
	FlagUnused = FlagAny

	// FlagStreams is set in a MsgSummary or MsgRoots by a node that understands the Notes of a
	// MsgPull. Older releases ignore the bit there. In a MsgPulled, it means that there are Notes.
	FlagStreams = FlagFound
	// FlagLeaves marks a MsgPulled that responds to replica.OnlyLeaves, and is not a page.
	FlagLeaves = FlagDigest
)

// A replica that has made the comparison that FlagCompare requests puts one of these values in the
// Digest of its MsgWriteAck. The entries of that message are then stubs of the objects with values
// that the write does not replace; see witness.go in package quorum. Older releases send 0 or 1.
const (
	WriteCompared = 2
	// WriteComparedWhileCatchingUp comes from a replica that may lack acknowledged writes.
	WriteComparedWhileCatchingUp = 3
)

// MessageError reports a peer message that cannot be decoded.
type MessageError struct {
	Kind   Kind
	Reason string
}

func (e *MessageError) Error() string {
	return fmt.Sprintf("malformed %v message between nodes: %s", e.Kind, e.Reason)
}

// Message is a message between nodes. The kind determines which fields are encoded:
//
//	kind u8 | cluster u64 little endian | epoch uvarint | id uvarint | fields
//
// The slices of a decoded message alias its encoding.
type Message struct {
	Kind    Kind
	Cluster uint64
	Epoch   uint64
	ID      uint64 // of the request; the response repeats it

	// EnforcesAuth is explained in auth.go. It is encoded as enforcesAuthBit in the epoch.
	EnforcesAuth bool
	// IsReverse marks a scan in descending order. It is encoded as a trailing byte 1.
	IsReverse bool

	// Timing is encoded last: late u8 | incarnation u32 | clock, margin uvarint in nanoseconds.
	Timing Timing

	Flags      uint8
	Ack        Ack
	Durability lsm.Durability
	Part       ring.Partition
	Target     uint32 // write: the owner, if the receiver is a fallback replica
	Millis     uint64 // forward: time left; pulled: throttling delay; clock: wall clock
	Digest     uint64
	Limit      uint64
	Key        []byte
	Upper      []byte
	Object     []byte
	Body       []byte
	// Notes are optional. They end the encoding of a MsgPaxos (see package attempt) and of a
	// MsgPull (a replica.Selection). In a MsgPulled they are a replica.PageHeader.
	Notes []byte
	// Entries are keys with digests or objects. In a write, they are the further objects of a
	// batch.
	Entries []replica.Entry
}

// enforcesAuthBit is greater than any epoch. It is set only from the feature level ring.Users on.
const enforcesAuthBit = 1 << 48

// about returns the partition of a message that requires both nodes to agree on the partition's
// owners.
func (m *Message) about() (part ring.Partition, ok bool) {
	switch m.Kind {
	case MsgWrite, MsgRead:
		return ring.PartitionOf(m.Key), true
	case MsgLeaves, MsgDigests, MsgWant, MsgCollect, MsgCollected, MsgPurge, MsgScan,
		MsgScanDigest, MsgPull, MsgPaxos, MsgRecords, MsgCopies:
		return m.Part, true
	}
	if m.Kind >= FirstModeKind {
		return ring.PartitionOf(m.Key), true
	}
	return 0, false
}

// MessageHeadBytes is an upper bound on the size of a message's fixed fields and length prefixes.
const MessageHeadBytes = 64

// MaxBytes returns an upper bound on the size of the encoding.
func (m *Message) MaxBytes() int {
	return MessageHeadBytes + len(m.Key) + len(m.Upper) + len(m.Object) + len(m.Body) +
		len(m.Notes) + EntriesBytes(m.Entries)
}

// EntriesBytes returns an upper bound on the size of entries in a message.
func EntriesBytes(entries []replica.Entry) (n int) {
	for i := range entries {
		n += len(entries[i].Key) + len(entries[i].Object) + replica.MaxEntryOverhead
	}
	return n
}

// AppendTo appends the encoding of m to dst.
func (m *Message) AppendTo(dst []byte) []byte {
	dst = append(dst, byte(m.Kind))
	dst = binary.LittleEndian.AppendUint64(dst, m.Cluster)
	epoch := m.Epoch
	if m.EnforcesAuth {
		epoch |= enforcesAuthBit
	}

	dst = binary.AppendUvarint(dst, epoch)
	dst = binary.AppendUvarint(dst, m.ID)
	switch m.Kind {
	case MsgWrite:
		dst = append(dst, m.Flags, byte(m.Durability))
		dst = binary.LittleEndian.AppendUint32(dst, m.Target)
		dst = fields.AppendField(dst, m.Key)
		dst = fields.AppendField(dst, m.Object)
		dst = m.appendEntries(dst)
	case MsgWriteAck, MsgPageDigest:
		dst = append(dst, byte(m.Ack))
		dst = binary.LittleEndian.AppendUint64(dst, m.Digest)
		if m.Kind == MsgWriteAck {
			dst = m.appendEntries(dst)
		}
	case MsgRead:
		dst = append(dst, m.Flags)
		dst = fields.AppendField(dst, m.Key)
	case MsgReadAck:
		dst = append(dst, m.Flags, byte(m.Ack))
		dst = binary.LittleEndian.AppendUint64(dst, m.Digest)
		dst = fields.AppendField(dst, m.Object)
	case MsgForward:
		dst = binary.AppendUvarint(dst, m.Millis)
		dst = m.Timing.appendTo(fields.AppendField(dst, m.Body))
	case MsgForwarded:
		dst = m.Timing.appendTo(fields.AppendField(dst, m.Body))
	case MsgGossip, MsgStale, MsgTopology, MsgRegister, MsgReport,
		MsgRecovery, MsgUsers, MsgCheckpoint, MsgCacheFull:
		dst = fields.AppendField(dst, m.Body)
	case MsgPing, MsgStopping:
		dst = append(dst, m.Flags)
	case MsgPaxos, MsgRecords, MsgCopies, MsgSearch:
		dst = m.appendCas(dst)
	case MsgSummary:
		dst = append(dst, m.Flags)
		dst = binary.LittleEndian.AppendUint64(dst, m.Digest)
	case MsgClock:
		dst = binary.AppendUvarint(append(dst, m.Flags), m.Millis)
	case MsgRoots, MsgConfirm:
		dst = append(dst, m.Flags)
		dst = fields.AppendField(dst, m.Body)
	case MsgJournal, MsgAwait:
		dst = append(dst, m.Flags, byte(m.Ack))
		dst = fields.AppendField(dst, m.Key)
		dst = fields.AppendField(dst, m.Body)
	case MsgLeaves:
		dst = binary.LittleEndian.AppendUint16(dst, uint16(m.Part))
		dst = fields.AppendField(dst, m.Key)
		dst = fields.AppendField(dst, m.Body)
	case MsgDigests, MsgWant, MsgCollect, MsgCollected, MsgPurge, MsgPage:
		dst = append(dst, m.Flags, byte(m.Ack))
		dst = binary.LittleEndian.AppendUint16(dst, uint16(m.Part))
		dst = fields.AppendField(dst, m.Key)
		dst = fields.AppendField(dst, m.Body)
		dst = m.appendEntries(dst)
	case MsgScan, MsgScanDigest, MsgPull:
		dst = binary.LittleEndian.AppendUint16(dst, uint16(m.Part))
		dst = fields.AppendField(dst, m.Key)
		dst = fields.AppendField(dst, m.Upper)
		dst = binary.AppendUvarint(dst, m.Limit)
		if m.Kind == MsgPull {
			dst = binary.LittleEndian.AppendUint64(dst, m.Digest)
			dst = append(fields.AppendField(dst, m.Body), m.Notes...)
		} else if m.IsReverse {
			dst = append(dst, 1)
		}
	case MsgScanSpan:
		dst = fields.AppendField(fields.AppendField(dst, m.Key), m.Upper)
		dst = fields.AppendField(binary.AppendUvarint(dst, m.Limit), m.Body)
	case MsgCompleteCommit:
		dst = binary.LittleEndian.AppendUint16(dst, uint16(m.Part))
	case MsgPulled, MsgPulledCold:
		dst = m.appendPulled(dst)
	default: // see FirstModeKind
		dst = fields.AppendField(fields.AppendField(dst, m.Key), m.Body)
	}

	return dst
}

func (m *Message) appendPulled(dst []byte) []byte {
	dst = append(dst, m.Flags, byte(m.Ack))
	dst = binary.LittleEndian.AppendUint16(dst, uint16(m.Part))
	dst = fields.AppendField(dst, m.Key)
	dst = fields.AppendField(dst, m.Upper)
	dst = binary.AppendUvarint(dst, m.Millis)
	if m.Flags&FlagStreams != 0 {
		dst = fields.AppendField(dst, m.Notes)
	}
	if m.Kind == MsgPulledCold {
		dst = fields.AppendField(dst, m.Body)
	}
	return m.appendEntries(dst)
}

func (d *decoder) pulled(m *Message) {
	m.Flags = d.flags()
	m.Ack = d.ack()
	m.Part = d.Partition()
	m.Key = d.Field()
	m.Upper = d.Field()
	m.Millis = d.Uvarint()
	if m.Flags&FlagStreams != 0 {
		m.Notes = d.Field()
	}
	if m.Kind == MsgPulledCold {
		m.Body = d.Field()
	}

	m.Entries = d.entries(m.Kind, m.Part)
	if m.Kind == MsgPulledCold && len(m.Body) != (len(m.Entries)+7)/8 {
		d.Fail("bitmap length does not match the number of objects")
	}
}

// hasObjects reports whether the entries of a message are objects.
func (k Kind) hasObjects() bool {
	switch k {
	case MsgWrite, MsgWriteAck, MsgPage, MsgPulled, MsgPulledCold, MsgRecords, MsgCopies:
		return true
	}
	return false
}

// appendEntries appends the entries, which extend to the end of the message. Each has a key, and
// either the object or its digest and timestamp.
func (m *Message) appendEntries(dst []byte) []byte {
	for _, e := range m.Entries {
		dst = fields.AppendField(dst, e.Key)
		if m.Kind.hasObjects() {
			dst = fields.AppendField(dst, e.Object)
			continue
		}
		dst = binary.LittleEndian.AppendUint64(dst, e.Digest)
		dst = binary.LittleEndian.AppendUint64(dst, uint64(e.Stamp))
	}
	return dst
}

// appendCas appends the fields of the messages of linearizable buckets.
func (m *Message) appendCas(dst []byte) []byte {
	dst = binary.LittleEndian.AppendUint16(append(dst, m.Flags), uint16(m.Part))
	dst = fields.AppendField(dst, m.Body)
	if m.Kind == MsgPaxos || m.Kind == MsgSearch {
		return append(dst, m.Notes...)
	}
	dst = fields.AppendField(fields.AppendField(dst, m.Key), m.Upper)
	return m.appendEntries(binary.AppendUvarint(dst, m.Digest))
}

func (d *decoder) cas(m *Message) {
	m.Flags = d.flags()
	m.Part = d.Partition()
	m.Body = d.Field()
	if m.Kind == MsgPaxos || m.Kind == MsgSearch {
		m.Notes = d.notes()
		return
	}
	m.Key = d.Field()
	m.Upper = d.Field()
	m.Digest = d.Uvarint()
	m.Entries = d.entries(m.Kind, m.Part)
}

// DecodeMessage decodes a message, whose slices then alias msg.
func DecodeMessage(msg []byte) (m Message, err error) {
	d := decode(msg)
	m.Kind = Kind(d.Byte())
	m.Cluster = d.Fixed64()
	epoch := d.Uvarint()
	m.Epoch = epoch &^ enforcesAuthBit
	m.EnforcesAuth = epoch&enforcesAuthBit != 0
	m.ID = d.Uvarint()

	switch m.Kind {
	case MsgWrite:
		m.Flags = d.flags()
		m.Durability = d.Durability()
		m.Target = d.Fixed32()
		m.Key = d.objectKey()
		m.Object = d.Field()
		m.Entries = d.entries(m.Kind, ring.PartitionOf(m.Key))
	case MsgWriteAck, MsgPageDigest:
		m.Ack = d.ack()
		m.Digest = d.Fixed64()
		if m.Kind == MsgWriteAck && m.Digest >= WriteCompared {
			m.Entries = d.entries(m.Kind, 0)
		}
	case MsgRead:
		m.Flags = d.flags()
		m.Key = d.objectKey()
	case MsgReadAck:
		m.Flags = d.flags()
		m.Ack = d.ack()
		m.Digest = d.Fixed64()
		m.Object = d.Field()
	case MsgForward:
		m.Millis = d.Uvarint()
		m.Body = d.Field()
		m.Timing = d.timing()
	case MsgForwarded, MsgGossip, MsgStale, MsgTopology, MsgRegister, MsgReport,
		MsgRecovery, MsgUsers, MsgCheckpoint, MsgCacheFull:
		m.Body = d.Field()
		if (m.Kind == MsgForwarded || m.Kind == MsgRegister) && len(m.Body) == 0 {
			d.Fail("empty body")
		}
		if m.Kind == MsgForwarded {
			m.Timing = d.timing()
		}
	case MsgPing, MsgStopping:
		m.Flags = d.flags()
	case MsgPaxos, MsgRecords, MsgCopies, MsgSearch:
		d.cas(&m)
	case MsgSummary:
		m.Flags = d.flags()
		m.Digest = d.Fixed64()
	case MsgClock:
		m.Flags = d.flags()
		m.Millis = d.Uvarint()
	case MsgRoots:
		m.Flags = d.flags()
		m.Body = d.Field()
	case MsgConfirm:
		m.Flags = d.flags()
		m.Body = d.confirms()
	case MsgJournal, MsgAwait:
		m.Flags = d.flags()
		m.Ack = d.ack()
		m.Key = d.Field()
		m.Body = d.Field()
	case MsgLeaves:
		m.Part = d.Partition()
		m.Key = d.Field()
		m.Body = d.Field()
	case MsgDigests, MsgWant, MsgCollect, MsgCollected, MsgPurge, MsgPage:
		m.Flags = d.flags()
		m.Ack = d.ack()
		m.Part = d.Partition()
		m.Key = d.Field()
		m.Body = d.Field()
		m.Entries = d.entries(m.Kind, m.Part)
	case MsgScan, MsgScanDigest, MsgPull:
		m.Part = d.Partition()
		m.Key = d.Field()
		m.Upper = d.Field()
		m.Limit = d.Uvarint()
		if m.Kind == MsgPull {
			m.Digest = d.Fixed64()
			m.Body = d.sums()
			m.Notes = d.notes()
		} else {
			d.Rest, m.IsReverse = bytes.CutPrefix(d.Rest, []byte{1})
		}
	case MsgScanSpan:
		m.Key = d.Field()
		m.Upper = d.Field()
		m.Limit = d.Uvarint()
		m.Body = d.Field()
	case MsgCompleteCommit:
		m.Part = d.Partition()
	case MsgPulled, MsgPulledCold:
		d.pulled(&m)
	default:
		if m.Kind < FirstModeKind {
			d.Fail("unknown kind")
		}
		m.Key = d.objectKey()
		m.Body = d.Field()
	}

	if d.Reason == "" && len(d.Rest) > 0 {
		d.Fail("trailing bytes")
	}
	if d.Reason != "" {
		return Message{}, &MessageError{m.Kind, d.Reason}
	}
	return m, nil
}

func (d *decoder) entries(kind Kind, part ring.Partition) (all []replica.Entry) {
	for len(d.Rest) > 0 {
		if len(all) == wire.MaxPageEntries {
			d.Fail("too many entries")
			return nil
		}

		left := len(d.Rest)
		e := replica.Entry{Part: part, Key: d.objectKey()}
		if kind.hasObjects() {
			e.Object = d.Field()
		} else {
			e.Digest = d.Fixed64()
			e.Stamp = version.Stamp(d.Fixed64())
		}

		if kind == MsgWrite && ring.PartitionOf(e.Key) != part {
			d.Fail("batch spans several partitions")
		}
		if all == nil && d.Reason == "" { // assume that the entries have about the same size
			all = make([]replica.Entry, 0, min(left/(left-len(d.Rest))*9/8, 256))
		}
		all = append(all, e)
	}

	return all
}

func (d *decoder) notes() []byte {
	if len(d.Rest) == 0 {
		return nil
	}
	return d.Take(len(d.Rest))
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

func (d *decoder) ack() Ack {
	b := Ack(d.Byte())
	if b > AckApplied {
		d.Fail("unknown outcome")
	}
	return b
}

// decoder adds the field types of peer messages to wire.Decoder.
type decoder struct{ wire.Decoder }

func decode(msg []byte) decoder { return decoder{wire.Decode(msg)} }
