package mirror

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"kvd/cmd/kvd/internal/hashpages"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// errNoParts is the error for the key of a large collection if the source's feed does not include
// parts; see listNewParts in tags.go.
var errNoParts = errors.New("it is a large Redis collection; give the mirror's users their " +
	"rights on the whole bucket, and restart the mirror")

var errTargetLevel = errors.New("it is stored in a format that needs feature level 11; upgrade " +
	"the target, and remove its --max-feature-level")

// refuseUnreadable fails the tasks whose roots or parts the side could not read. The mirror retries
// them, and writes nothing of their hash tags meanwhile.
func (s side) refuseUnreadable(ctx context.Context, tasks []*task) {
	tasks = filter(tasks, func(t *task) bool {
		return len(t.source.All) == 1 && hashpages.NeedsNewFeatures(t.key, t.source.All[0])
	})
	if len(tasks) == 0 {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	m, err := s.MembersOrSelf(ctx, nil, false)
	if err == nil && !ring.HasNewFeatures(m.Level) {
		err = errTargetLevel
	}
	for _, t := range tasks {
		t.err = cmp.Or(t.err, err)
	}
}

// collections relates the stored parts of large Redis collections to their roots; see package
// hashpages. The mirror copies parts unchanged, as keys of the root's hash tag.
//
// The root is the value under the key of the collection. The parts are further keys that hold its
// content. Their keys contain the unique ID of the collection. One part, the owner record, names
// the key of the root, and its own key is a prefix of the keys of the other parts. In this file, an
// owner is always the key of such a record, and never a replica. The sweeper of a node deletes
// parts that have no root.
type collections struct {
	source side
	prefix []byte

	roots map[string][]byte // a cache of the keys of roots, by the key of their owner record
	bytes int
}

// ownerOfPart returns the key of the owner record that belongs to a part, or "" for another key.
func ownerOfPart(key []byte) string {
	if _, suffix, isPart := hashpages.ParsePart(key); isPart {
		return string(key[:len(key)-len(suffix)])
	}
	return ""
}

// ownerOfRoot returns the key of the owner record that belongs to a root, or "" for another value.
func ownerOfRoot(key []byte, v *client.Values) string {
	if v == nil || len(v.All) != 1 {
		return ""
	}
	return string(hashpages.OwnerKeyOf(key, v.All[0]))
}

// addsCollection reports whether the source has a root that the target does not have. A task
// (copier.go) is the comparison of one key. t.source holds the values in the source. t.target is
// only a summary of the value in the target, and includes its owner if that value is a root.
func (t *task) addsCollection() bool {
	owner := ownerOfRoot(t.key, t.source)
	return owner != "" && owner != t.target.owner
}

// assignTags sets the hash tag with which the key of each task is written. A part gets the tag of
// its root, so the owner records that are not cached are first read from the source. A part has
// three possible outcomes:
//
//   - Its root is within the prefix: the task gets the tag.
//   - Its owner record could not be read: the task gets that error.
//   - Its root is outside the prefix, or its collection is not in the source: the task gets
//     neither, and the part is not copied. The target's sweeper removes such parts once they have
//     no root.
func (c *collections) assignTags(ctx context.Context, tasks []*task) {
	if c.roots == nil || c.bytes > cacheBytes {
		c.roots = map[string][]byte{}
		c.bytes = 0
	}

	c.learn(tasks)
	unknown := map[string]*task{}
	for _, t := range tasks {
		if owner := ownerOfPart(t.key); owner != "" && c.roots[owner] == nil {
			unknown[owner] = &task{key: []byte(owner)}
		}
	}

	reads := slices.Collect(maps.Values(unknown))
	c.source.readEach(ctx, reads, func(t *task, v client.Values) { t.source = &v })
	c.learn(reads)
	for _, t := range tasks {
		switch owner := ownerOfPart(t.key); {
		case owner == "": // not a part
			t.tag = tagOf(t.key)
		case bytes.HasPrefix(c.roots[owner], c.prefix):
			t.tag = string(ring.Tag(c.roots[owner]))
		case unknown[owner] != nil:
			t.err = unknown[owner].err // nil if the read has succeeded
		}
	}
}

// learn caches what the owner records and the roots among the source's states say. A root takes
// precedence, because it may just have been renamed into the prefix.
func (c *collections) learn(tasks []*task) {
	for _, t := range tasks {
		if t.source != nil && len(t.source.All) == 1 && hashpages.IsPart(t.key) {
			// RootKeyOf returns nil unless the part is an owner record, and setRoot ignores nil.
			c.setRoot(string(t.key), hashpages.RootKeyOf(t.key, t.source.All[0]))
		}
	}
	for _, t := range tasks {
		c.setRoot(ownerOfRoot(t.key, t.source), t.key)
	}
}

func (c *collections) setRoot(owner string, root []byte) {
	if owner != "" && root != nil && !bytes.Equal(c.roots[owner], root) {
		c.roots[owner] = bytes.Clone(root)
		c.bytes += len(owner) + len(root) + entryBytes
	}
}

// listParts returns a task for each part of a collection that the target lacks. The parts must be
// listed, because the change feed need not report them: the collection may have been renamed into
// the prefix, or an older version may have copied it under another ID. The tasks have the error
// postponed (copier.go), which is not a failure, but queues them for a later comparison.
func (c *collections) listParts(ctx context.Context, root *task) (parts []*task, err error) {
	owner := []byte(ownerOfRoot(root.key, root.source))
	err = c.source.ScanPartitions(ctx, []ring.Partition{ring.PartitionOf(owner)}, owner,
		kv.AppendPrefixEnd(nil, owner), 0, client.ReadOptions{Strict: true},
		func(key []byte, _ client.Values) error {
			parts = append(parts, &task{key: bytes.Clone(key), tag: root.tag, err: postponed{}})
			return nil
		})
	if err != nil {
		return nil, fmt.Errorf("list the parts of the collection in the source: %w", err)
	}
	return parts, nil
}
