package hashpages

import (
	"bytes"
	"encoding/binary"
	"math/rand/v2"
	"strconv"

	"github.com/golang/snappy"
	"github.com/klauspost/compress/s2"

	"kvd/replication/fields"
	"kvd/replication/localtxn"
)

// A batch of changes rewrites one page for each element of a large collection, and can so exceed
// what a cluster commits at once. Its pages and nodes are then staged: earlier transactions write
// them in a form that has both the old and the new content, and the commit only makes the new
// content visible.
//
//  1. Each staging transaction writes some staged parts, a marker, and the old root with the flag
//     hasMarkers. The marker is a blob with a random number, which each staged part names.
//  2. The commit writes the new root and whatever has not been staged, and deletes the marker.
//
// A staged part has its old content while its marker exists, and otherwise the new one. A batch
// that is interrupted thus has no effect, and needs no recovery. Its marker stays, and so does the
// flag. Without the flag, a reader need not look for markers. The next write of a part replaces its
// staged form, which is:
//
//	stagedMark | Snappy of ( marker uvarint | length of the old content uvarint | old | new )
//
// The two contents are almost equal, so that takes little more space than one. An ordinary page or
// node begins with its checksum instead.
const stagedMark = "\x00kvd\x00stg"

// minMarker keeps markers apart from the numbers of other blobs.
const minMarker = 1 << 61

// maxStagedBytes limits the decoded size of a staged part. Larger parts are not staged.
const maxStagedBytes = 1 << 20

// Staging stages the parts of one collection for one commit.
type Staging struct {
	table  *table
	marker int64
}

// NewStaging returns a Staging for the collection with the given stored root, or nil for another
// value. from must return the stored markers.
func NewStaging(from Reader, key, value []byte) *Staging {
	r, err := decodeRoot(value)
	if err != nil {
		return nil
	}
	return &Staging{openTable(from, key, r), minMarker + rand.Int64N(minMarker)}
}

// ID returns the ID in the keys of the parts.
func (s *Staging) ID() ID { return s.table.id }

// Root returns the value that each staging transaction writes to the key of the collection.
func (s *Staging) Root() []byte {
	r := s.table.root
	r.hasMarkers = true
	return r.encode()
}

// Marker returns the pair that each staging transaction writes, and that the commit deletes.
func (s *Staging) Marker() (key, value []byte) {
	return partKey(s.table.ownerKey, blobLetter, s.marker), []byte{formatVersion}
}

// Accepts reports whether a part with the next value can be staged. Pages and nodes can.
func (s *Staging) Accepts(key, stored, next []byte) bool {
	suffix, isPart := bytes.CutPrefix(key, s.table.ownerKey)
	if !isPart || len(suffix) == 0 || len(stored)+len(next) > maxStagedBytes/8 {
		return false
	}
	number, _ := strconv.ParseInt(string(suffix[1:]), 10, 64)
	return suffix[0] == pageLetter || s.table.isNode(number, next)
}

// Stage returns the staged form of a part that Accepts.
func (s *Staging) Stage(stored, next []byte) ([]byte, error) {
	old := []localtxn.Held{{Value: stored}}
	if err := s.table.resolveStaged(old); err != nil {
		return nil, err
	}
	b := binary.AppendUvarint(make([]byte, 0, 16+len(old[0].Value)+len(next)), uint64(s.marker))
	b = append(fields.AppendField(b, old[0].Value), next...)
	// Unlike the faster encoders, this one finds the repetition also in random data.
	return append([]byte(stagedMark), s2.EncodeSnappyBetter(nil, b)...), nil
}

// stagedPart is a decoded staged part.
type stagedPart struct {
	marker    int64
	old, next []byte
}

// decodeStaged decodes what follows stagedMark.
func decodeStaged(b []byte) (stagedPart, error) {
	if size, err := snappy.DecodedLen(b); err != nil || size > maxStagedBytes {
		return stagedPart{}, ErrCorrupt
	}
	b, err := snappy.Decode(nil, b)
	d := fields.Decoder{Rest: b}
	p := stagedPart{marker: int64(d.Uvarint()), old: d.Field()}
	p.next = d.Rest
	if err != nil || d.Reason != "" || p.marker < minMarker {
		return stagedPart{}, ErrCorrupt
	}
	return p, nil
}

// resolveStaged replaces each staged page or node by its valid content.
func (t *table) resolveStaged(states []localtxn.Held) error {
	// Outside a transaction, staging may have begun since the root was read.
	_, isUnguarded := t.from.(*fetcher)
	olds := map[int64]map[int][]byte{} // by marker, and by the index in states
	var markers []int64
	for i := range states {
		b, isStaged := bytes.CutPrefix(states[i].Value, []byte(stagedMark))
		if !isStaged {
			continue
		}
		p, err := decodeStaged(b)
		if err != nil {
			return err
		}
		if err := reserve(t.from, len(p.old)+len(p.next)); err != nil {
			return err
		}

		states[i].Value = p.next
		if t.hasMarkers || isUnguarded {
			if olds[p.marker] == nil {
				olds[p.marker] = map[int][]byte{}
				markers = append(markers, p.marker)
			}
			olds[p.marker][i] = p.old
		}
	}
	if len(markers) == 0 {
		return nil
	}

	for i, marker := range t.from.Peek(t.blobKeys(markers)...) {
		if len(marker.Value) > 0 {
			for at, old := range olds[markers[i]] {
				states[at].Value = old
			}
		}
	}
	return nil
}
