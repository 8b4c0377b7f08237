package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strings"
	"time"

	"kvd/lsm/tier"
)

// Backup is one backup, identified by its timestamp. It has a [Part] for each node that was saved.
// The parts do not include their file lists; see [Backup.Load].
type Backup struct {
	Moment time.Time
	Parts  []Part

	objects []tier.Object // objects[i] stores Parts[i]
}

// Missing returns the cluster members whose part is missing or corrupt, or does not belong to the
// set that has the most parts. A set consists of the parts whose checkpoints the members have taken
// together; see Part.Set.
func (b *Backup) Missing() (nodes []string) {
	parts := b.ownParts()
	largest := largestSet(parts)

	// List the nodes whose part is of no use, and then the members without a part.
	has := map[string]bool{}
	for _, p := range parts {
		has[p.Node] = true
		if p.Corrupt || p.Set != largest {
			nodes = append(nodes, p.Node)
		}
	}

	for _, p := range parts {
		for _, m := range p.Members {
			if !has[m] {
				has[m] = true
				nodes = append(nodes, m)
			}
		}
	}
	return nodes
}

// largestSet returns the set that has the most readable parts.
func largestSet(parts []Part) (largest uint64) {
	sizes := map[uint64]int{}
	for _, p := range parts {
		if !p.Corrupt {
			sizes[p.Set]++
			if sizes[p.Set] > sizes[largest] {
				largest = p.Set
			}
		}
	}
	return largest
}

// ownParts returns the parts, except for one that a standalone node has saved under the timestamp
// of a cluster's backup. That happens if both use the same store and the same schedule, because
// neither knows of the other.
func (b *Backup) ownParts() []Part {
	isOfCluster := slices.ContainsFunc(b.Parts, func(p Part) bool { return len(p.Members) > 0 })
	isForeign := func(p Part) bool {
		return isOfCluster && p.Node == defaultNode && len(p.Members) == 0 && !p.Corrupt
	}
	if !slices.ContainsFunc(b.Parts, isForeign) {
		return b.Parts
	}
	return slices.DeleteFunc(slices.Clone(b.Parts), isForeign)
}

// IsOfCopy reports whether all readable parts have Part.IsCopy. If only some have it, the
// directories of those members have been moved.
func (b *Backup) IsOfCopy() bool {
	return b.hasCopiedPart() &&
		!slices.ContainsFunc(b.Parts, func(p Part) bool { return !p.IsCopy && !p.Corrupt })
}

func (b *Backup) hasCopiedPart() bool {
	return slices.ContainsFunc(b.Parts, func(p Part) bool { return p.IsCopy })
}

// Bytes returns the total size of all parts.
func (b *Backup) Bytes() (n int64) {
	for _, p := range b.Parts {
		n += p.Bytes
	}
	return n
}

// Load returns the part of the given node, including its file list.
func (b *Backup) Load(ctx context.Context, s tier.Store, node string) (Part, error) {
	for _, p := range b.Parts {
		if p.Node == node {
			return loadPart(ctx, s, b.Moment, node)
		}
	}
	return Part{}, fmt.Errorf("the backup does not include node %s", node)
}

// List returns the backups in a store that have not been pruned, in the order in which they were
// saved, oldest first. This is also timestamp order unless a client's clock was wrong.
func List(ctx context.Context, s tier.Store) ([]Backup, error) {
	return ListSince(ctx, s, time.Time{})
}

// ListSince is like [List], but skips backups whose Moment is before since without reading them.
func ListSince(ctx context.Context, s tier.Store, since time.Time) ([]Backup, error) {
	// Prune first marks a backup, later deletes its parts, and deletes the mark last. Listing the
	// marks before the parts therefore keeps a partly deleted backup out of the result.
	marks, err := listPruneMarks(ctx, s)
	if err != nil {
		return nil, err
	}
	return listUnmarked(ctx, s, marks, since.Truncate(time.Second))
}

// listUnmarked returns the backups that have no prune mark and whose Moment is not before since.
func listUnmarked(ctx context.Context, s tier.Store, marks map[string]time.Time, since time.Time) (
	[]Backup, error) {
	parts, err := listObjects(ctx, s, partsPrefix)
	if err != nil {
		return nil, err
	}
	parts = slices.DeleteFunc(parts, func(o tier.Object) bool {
		moment, _, _ := parsePartName(o.Name)
		_, isMarked := marks[momentName(moment)]
		return isMarked || moment.Before(since)
	})
	return readBackups(ctx, s, parts, func(tier.Object) error { return nil })
}

// readBackups reads the header of each part and groups the parts into backups, oldest first. It
// ignores objects that are not parts. A part that was deleted after the listing is passed to
// vanished, and is skipped unless vanished returns an error.
func readBackups(ctx context.Context, s tier.Store, parts []tier.Object,
	vanished func(tier.Object) error) (all []Backup, err error) {
	slices.SortFunc(parts, byName)
	for _, o := range parts {
		moment, node, ok := parsePartName(o.Name)
		if !ok {
			continue
		}

		p, err := readListedPart(ctx, s, o, false) // false: only the header
		switch {
		case errors.Is(err, tier.ErrNotFound):
			if err := vanished(o); err != nil {
				return nil, err
			}
			continue
		case isUnreadable(err): // one unreadable part must not hide the others
			p = Part{Moment: moment, Node: node, Corrupt: true}
		case err != nil:
			return nil, err
		}

		if n := len(all); n == 0 || !all[n-1].Moment.Equal(moment) {
			all = append(all, Backup{Moment: moment})
		}

		b := &all[len(all)-1]
		b.Parts = append(b.Parts, p)
		b.objects = append(b.objects, o)
	}

	slices.SortFunc(all, func(a, b Backup) int { return compareAge(&a, &b, byMoment) })
	return all, nil
}

// readListedPart is readPart for an object that appeared in a listing. It returns tier.ErrNotFound
// only if a new listing confirms that the object is gone. While the read and the listing disagree,
// it treats the store as unavailable and retries. Unless the parameter whole is set, it reads only
// the header.
func readListedPart(ctx context.Context, s tier.Store, o tier.Object, whole bool) (
	p Part, err error) {
	err = withRetry(ctx, func() error {
		p, err = readPart(ctx, s, o, whole)
		if !errors.Is(err, tier.ErrNotFound) {
			return err
		}
		siblings, listErr := listOnce(ctx, s, path.Dir(o.Name)+"/")
		if _, isListed := findObject(siblings, o.Name); isListed {
			return inconsistent(o.Name)
		}
		return cmp.Or(listErr, err)
	})
	return p, err
}

// isUnreadable reports whether a part exists, but retrying will not make it readable.
func isUnreadable(err error) bool {
	return errors.Is(err, errCorrupt) || errors.Is(err, tier.ErrArchived)
}

// listPruneMarks returns the time at which each pruned backup was marked, keyed by momentName.
func listPruneMarks(ctx context.Context, s tier.Store) (map[string]time.Time, error) {
	marks, err := listOwn(ctx, s, prunedPrefix)
	at := map[string]time.Time{}
	for _, o := range marks {
		at[strings.TrimPrefix(o.Name, prunedPrefix)] = o.Written
	}
	return at, err
}

// listCorruptFiles returns the set of objects under prefix that Verify has marked as corrupt.
func listCorruptFiles(ctx context.Context, s tier.Store, prefix string) (map[string]bool, error) {
	marks, err := listObjects(ctx, s, corruptMark(prefix))
	found := map[string]bool{}
	for _, o := range marks {
		found[filesPrefix+strings.TrimPrefix(o.Name, corruptPrefix)] = true
	}
	return found, err
}

// corruptMark returns the name of the object that marks a file's object as corrupt.
func corruptMark(object string) string {
	return corruptPrefix + strings.TrimPrefix(object, filesPrefix)
}
