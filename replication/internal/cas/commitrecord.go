package cas

import (
	"bytes"
	"encoding/binary"
	"errors"
	"strconv"
	"sync"

	"kvd/replication/fields"
	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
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

// Encoding of the value of a commit record. Numbers are uvarints, and a field is a length followed
// by that many bytes. The floors of the partition, if any, precede it; see floor.Cut. A commit
// record with neither floors nor entries is a tombstone.
//
//	format u8 = 1 | entries
//	entry: key field | version | deleted u8 | if not deleted: expires | value field
const commitFormat = 1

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

// DecodeCommit returns the writes in the value of a commit record. They alias value. The empty
// value of a tombstone has none.
func DecodeCommit(value []byte) (entries []CommitEntry, err error) {
	_, value, err = floor.Cut(value)
	if len(value) == 0 {
		return nil, err
	}

	d := fields.Decoder{Rest: value}
	if d.Byte() != commitFormat {
		d.Fail("unknown format")
	}

	for d.Reason == "" && len(d.Rest) > 0 {
		e := CommitEntry{Key: d.Field()}
		e.Version = At(d.Uvarint())
		deleted := d.Byte()
		e.At = e.Version
		e.Deleted = deleted == 1
		if !e.Deleted {
			e.Expires, e.HidesExpiry = d.Expiry()
			e.Value = d.Field()
		}
		if deleted > 1 || e.Version == 0 || len(e.Key) == 0 || IsCommitKey(e.Key) {
			d.Fail("invalid entry")
		}
		entries = append(entries, e)
	}

	if d.Reason != "" {
		return nil, errors.New("cannot decode the commit record of the partition: " + d.Reason)
	}
	return entries, nil
}
