package backup

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	"kvd/lsm/tier"
)

// This file decides the order of backups and which of them Prune keeps. A backup consists of one
// part for each node, and a history is the backups of one database or cluster; see history.go.
//
// A backup is named by its Moment, which comes from the clock of a client and may be wrong by any
// amount. The order is therefore that of Part.Started, which comes from the clock of the store.

// A timeEstimator estimates when a part without Part.Started was saved. Such a part was written by
// an earlier version or is unreadable.
type timeEstimator func(p *Part, o tier.Object) time.Time

// byMoment uses the part's Moment, capped at its upload time to correct for a client clock that was
// ahead. It also works in a copy of the store, where all objects carry the time of the copy.
func byMoment(p *Part, o tier.Object) time.Time {
	if !o.Written.IsZero() && o.Written.Before(p.Moment) {
		return o.Written
	}
	return p.Moment
}

// byUpload uses the upload time. This corrects for a client clock that was behind, but gives an
// arbitrary order in a copy of the store.
func byUpload(_ *Part, o tier.Object) time.Time { return o.Written }

// started returns the earliest start time of the backup's parts.
func (b *Backup) started(estimate timeEstimator) (first time.Time) {
	for i := range b.Parts {
		at := b.Parts[i].Started
		if at.IsZero() {
			at = estimate(&b.Parts[i], b.objects[i])
		}
		if i == 0 || at.Before(first) {
			first = at
		}
	}
	return first
}

func compareAge(a, b *Backup, estimate timeEstimator) int {
	return cmp.Or(a.started(estimate).Compare(b.started(estimate)), a.Moment.Compare(b.Moment))
}

// nextStart returns Part.Started for a new part. It is the store's time, moved forward if necessary
// so that the new backup sorts after all others even if that clock is coarse or was set back.
func nextStart(now, moment time.Time, existing []Backup) time.Time {
	for i := range existing {
		b := &existing[i]
		if at := b.started(byMoment); !b.Moment.Equal(moment) && !now.After(at) {
			now = at.Add(time.Millisecond)
		}
	}
	return now.UTC()
}

// candidate is a backup that is not marked as pruned.
type candidate struct {
	*Backup
	isComplete bool // every member has a readable part
	isIntact   bool // isComplete, and no file is known to be missing, archived or corrupt
	isKept     bool
}

// retainHistory sets isKept as described at PruneHistory. It prunes the history that contains the
// backup with the given moment, or the last backup if moment is zero, and keeps the other
// histories. all is in the order of List.
func retainHistory(all []*candidate, moment time.Time, keep int) error {
	chosen := len(all) - 1
	if !moment.IsZero() {
		chosen = slices.IndexFunc(all, func(c *candidate) bool { return c.Moment.Equal(moment) })
		if chosen < 0 {
			return fmt.Errorf("no backup has the timestamp %s", moment.UTC().Format(time.RFC3339))
		}
	}

	// Two backups are in the same history if sets.first returns the same index for both.
	sets := linkCandidates(all)
	var history []*candidate
	for i, c := range all {
		if sets.first(i) == sets.first(chosen) {
			history = append(history, c)
		} else {
			c.isKept = true
		}
	}

	// With keep == 0, no backup of the chosen history is kept.
	if keep > 0 {
		retain(history, keep)
		if len(history) < len(all) {
			keepHistoriesApart(all, sets)
		}
	} else if !slices.ContainsFunc(all, func(c *candidate) bool { return c.isKept && c.isIntact }) {
		return errors.New("the history was not removed, because no other history at this " +
			"location has a complete and intact backup")
	}
	return nil
}

// retainAfter sets isKept as described at PruneAfter.
func retainAfter(all []*candidate, node string, moment time.Time, keep int) error {
	var saved *Part
	for _, c := range all {
		i := slices.IndexFunc(c.Parts, func(p Part) bool { return p.Node == node && !p.Corrupt })
		if i >= 0 && c.Moment.Equal(moment) {
			saved = &c.Parts[i]
		}
	}
	if saved == nil {
		return fmt.Errorf("node %s has no readable part with the timestamp %s", node,
			moment.UTC().Format(time.RFC3339))
	}
	isOfSameDirectory := func(p Part) bool {
		return p.Database == saved.Database && p.Instance == saved.Instance &&
			p.IsCopy == saved.IsCopy
	}

	for _, c := range slices.Backward(all) {
		if c.isComplete && slices.ContainsFunc(c.ownParts(), isOfSameDirectory) {
			return retainHistory(all, c.Moment, keep)
		}
	}
	for _, c := range all {
		c.isKept = true
	}
	return nil
}

func linkCandidates(all []*candidate) disjointSets {
	backups := make([]Backup, len(all))
	for i, c := range all {
		backups[i] = *c.Backup
	}
	return linkBackups(backups)
}

// keepHistoriesApart sets isKept for each backup whose removal would merge two histories, such as
// the last one that shows that a cluster was bootstrapped again. Otherwise, the next prune would
// remove the backups of the earlier history.
func keepHistoriesApart(all []*candidate, histories disjointSets) {
	historyOf := map[*candidate]int{}
	for i, c := range all {
		historyOf[c] = histories.first(i)
	}

	remaining := all
	for _, c := range all {
		if c.isKept {
			continue
		}

		// Link the backups again without c, and see whether any of them ends up in another history.
		others := slices.DeleteFunc(slices.Clone(remaining),
			func(other *candidate) bool { return other == c })
		sets := linkCandidates(others)
		for i, other := range others {
			if historyOf[other] != historyOf[others[sets.first(i)]] {
				c.isKept = true
			}
		}

		if !c.isKept {
			remaining = others
		}
	}
}

// retain sets isKept for the last keep complete backups, for all newer ones, and for the last
// intact one. Where the two estimators disagree about the order, it keeps what either would keep.
func retain(all []*candidate, keep int) {
	for _, estimate := range []timeEstimator{byMoment, byUpload} {
		slices.SortFunc(all, func(a, b *candidate) int {
			return compareAge(b.Backup, a.Backup, estimate) // newest first
		})
		left := keep
		hasIntact := false
		for _, c := range all {
			isLastIntact := c.isIntact && !hasIntact
			if left > 0 || isLastIntact {
				c.isKept = true
			}
			hasIntact = hasIntact || c.isIntact
			if c.isComplete {
				left--
			}
		}
	}
}
