package cas

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"strconv"
	"sync"

	"kvd/replication/fields"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// commitKeyPrefix starts the keys of all commit records. It is part of the stored data.
const commitKeyPrefix = "\x00kvd\x01{"

// CommitKey returns the reserved key of a partition's commit record. The caller must not modify it.
// The record is a register like any other, except that its tombstone is never purged.
func CommitKey(part ring.Partition) []byte { return commitKeys()[part] }

// IsCommitKey reports whether key is the key of a commit record. Other keys with the same prefix
// are ordinary, because older versions accepted them.
func IsCommitKey(key []byte) bool {
	return len(key) > 0 && key[0] == 0 && bytes.HasPrefix(key, []byte(commitKeyPrefix)) &&
		bytes.Equal(key, CommitKey(ring.PartitionOf(key)))
}

// commitKeys holds, for each partition, the key with the smallest decimal hash tag that selects it.
var commitKeys = sync.OnceValue(func() *[ring.Partitions][]byte {
	var keys [ring.Partitions][]byte
	key := []byte(commitKeyPrefix)
	for n, missing := uint64(0), ring.Partitions; missing > 0; n++ {
		key = append(strconv.AppendUint(key[:len(commitKeyPrefix)], n, 10), '}')
		if part := ring.PartitionOf(key); keys[part] == nil {
			keys[part] = bytes.Clone(key)[:len(key):len(key)]
			missing--
		}
	}
	return &keys
})

// CommitEntry is one write in a commit record. Its position At equals its Version.
type CommitEntry struct {
	Key []byte
	Record
}

// Overlay returns the state of a key, given its stored object and that of its entry. It compares
// versions and not positions, because an older value gets a later position whenever it is proposed.
// A key that is not stored has the version 0.
func Overlay(stored, entry version.Object) version.Object {
	written, _ := RecordOf(entry)
	if have, ok := RecordOf(stored); ok && have.Version < written.Version {
		return entry
	}
	return stored
}

// Commit is the content of a commit record, apart from its floors.
type Commit struct {
	Entries []CommitEntry // committed writes that may not have reached their keys
	Intents []Intent
	Marks   []Mark
}

// Intent is the share of a transaction across partitions in a partition other than its home. It
// locks its keys until the outcome is known; see intent.go.
type Intent struct {
	ID, Age uint64 // see wire.Step
	Home    ring.Partition
	Writes  []CommitEntry // take effect if the home has a Mark for ID
	Reads   [][]byte      // the keys that are only read or checked
}

// Mark says that a transaction has committed, whose intents in Parts may not be applied yet; see
// decision.go.
type Mark struct {
	ID    uint64
	Parts []ring.Partition
}

// Writes returns the entries, and after them the writes of the intents, which may not commit.
func (c *Commit) Writes() []CommitEntry {
	writes := slices.Clip(c.Entries)
	for i := range c.Intents {
		writes = append(writes, c.Intents[i].Writes...)
	}
	return writes
}

// Encoding of the value of a commit record. Numbers are uvarints, and a field is a length followed
// by that many bytes. The floors of the partition, if any, precede it; see floor.Cut. A commit
// record without any content is a tombstone.
//
//	commitFormat u8 | entries
//	twoPhaseFormat u8 | n | n intents | n | n marks | entries
//
//	entry: key field | version | deleted u8 | if not deleted: expires | value field
//	intent: id u64 | age | home | n | n entries | n | n key fields
//	mark: id u64 | n | n partitions
const (
	commitFormat   = 1
	twoPhaseFormat = 3 // 2 begins the floors
)

// appendCommitEntry appends an entry to the value of a commit record, which may be empty.
func appendCommitEntry(dst []byte, key string, r *Record) []byte {
	if len(dst) == 0 {
		dst = append(dst, commitFormat)
	}
	dst = append(binary.AppendUvarint(dst, uint64(len(key))), key...)
	dst = binary.AppendUvarint(dst, uint64(r.Version))
	if r.Deleted {
		return append(dst, 1)
	}
	dst = fields.AppendExpiry(append(dst, 0), r.Expires, r.HidesExpiry)
	return fields.AppendField(dst, r.Value)
}

// encodeHead returns the start of the value of a commit record, to which its entries are appended.
func encodeHead(intents []*Intent, marks []*Mark) (dst []byte) {
	if len(intents)+len(marks) == 0 {
		return nil
	}

	dst = binary.AppendUvarint(append(make([]byte, 0, 256), twoPhaseFormat), uint64(len(intents)))
	for _, in := range intents {
		dst = binary.AppendUvarint(binary.LittleEndian.AppendUint64(dst, in.ID), in.Age)
		dst = binary.AppendUvarint(dst, uint64(in.Home))
		dst = binary.AppendUvarint(dst, uint64(len(in.Writes)))
		for i := range in.Writes {
			dst = appendCommitEntry(dst, string(in.Writes[i].Key), &in.Writes[i].Record)
		}
		dst = binary.AppendUvarint(dst, uint64(len(in.Reads)))
		for _, key := range in.Reads {
			dst = fields.AppendField(dst, key)
		}
	}

	dst = binary.AppendUvarint(dst, uint64(len(marks)))
	for _, m := range marks {
		dst = binary.LittleEndian.AppendUint64(dst, m.ID)
		dst = binary.AppendUvarint(dst, uint64(len(m.Parts)))
		for _, part := range m.Parts {
			dst = binary.AppendUvarint(dst, uint64(part))
		}
	}
	return dst
}

// DecodeCommit decodes the value of a commit record. The result aliases value.
func DecodeCommit(value []byte) (c Commit, err error) {
	_, value, err = floor.Cut(value)
	if len(value) == 0 {
		return c, err
	}

	d := commitDecoder{fields.Decoder{Rest: value}}
	switch d.Byte() {
	case commitFormat:
		// It has only entries.
	case twoPhaseFormat:
		d.repeat(func() { c.Intents = append(c.Intents, d.intent()) })
		d.repeat(func() { c.Marks = append(c.Marks, d.mark()) })
		if len(c.Intents)+len(c.Marks) == 0 {
			d.Fail("neither intents nor marks")
		}
	default:
		d.Fail("unknown format")
	}
	for d.Reason == "" && len(d.Rest) > 0 {
		c.Entries = append(c.Entries, d.entry())
	}

	if d.Reason != "" {
		return Commit{}, errors.New("cannot decode the commit record of the partition: " + d.Reason)
	}
	return c, nil
}

type commitDecoder struct{ fields.Decoder }

// repeat reads a count, and calls read as often.
func (d *commitDecoder) repeat(read func()) {
	for n := d.Uvarint(); n > 0 && d.Reason == ""; n-- {
		read()
	}
}

func (d *commitDecoder) key() []byte {
	key := d.Field()
	if len(key) == 0 || IsCommitKey(key) {
		d.Fail("invalid key")
	}
	return key
}

func (d *commitDecoder) partition() ring.Partition {
	part := d.Uvarint()
	if part >= ring.Partitions {
		d.Fail("no such partition")
	}
	return ring.Partition(part)
}

func (d *commitDecoder) entry() CommitEntry {
	e := CommitEntry{Key: d.key()}
	e.Version = At(d.Uvarint())
	deleted := d.Byte()
	e.At = e.Version
	e.Deleted = deleted == 1
	if !e.Deleted {
		e.Expires, e.HidesExpiry = d.Expiry()
		e.Value = d.Field()
	}
	if deleted > 1 || e.Version == 0 {
		d.Fail("invalid entry")
	}
	return e
}

func (d *commitDecoder) intent() Intent {
	in := Intent{ID: d.Fixed64(), Age: d.Uvarint(), Home: d.partition()}
	d.repeat(func() { in.Writes = append(in.Writes, d.entry()) })
	d.repeat(func() { in.Reads = append(in.Reads, d.key()) })
	return in
}

func (d *commitDecoder) mark() Mark {
	m := Mark{ID: d.Fixed64()}
	d.repeat(func() { m.Parts = append(m.Parts, d.partition()) })
	return m
}
