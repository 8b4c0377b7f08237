package backup

import (
	"cmp"
	"slices"
)

// Histories groups the result of [List] by the standalone database or cluster that was backed up.
// The histories are ordered by their first backups, and each keeps the order of the list.
//
// Backups that have a Part.Database in common are in one history. A database keeps its ID when it
// is restored or becomes a cluster member. If all members were replaced between two backups,
// Part.Cluster and Part.Joined connect them. A backup without a readable part is assigned to the
// history of its predecessor, or else to the first history.
//
// A database into which the keys of a backup were written has a history of its own, because nothing
// tells a successor from a copy.
func Histories(all []Backup) (histories [][]Backup) {
	sets := linkBackups(all)
	position := map[int]int{}
	for i, b := range all {
		first := sets.first(i)
		if first == i {
			position[first] = len(histories)
			histories = append(histories, nil)
		}
		histories[position[first]] = append(histories[position[first]], b)
	}
	return histories
}

// linkBackups returns one set of indexes into all for each history. It starts with the sets that
// database IDs connect, and merges those that the other rules of Histories connect.
func linkBackups(all []Backup) disjointSets {
	sets := linkByDatabase(all)

	// An incomplete backup may lack the very members that bootstrapped the cluster. The first
	// complete backup of a set, if there is one, therefore decides whether all members have joined.
	firstComplete := map[int]*Backup{}
	for i := range slices.Backward(all) {
		if len(all[i].Missing()) == 0 {
			firstComplete[sets.first(i)] = &all[i]
		}
	}

	latest := map[string]int{} // the last backup of each cluster ID so far
	hasReadable := false
	for i := range all {
		b := &all[i]

		// An unreadable backup belongs with its predecessor. Those at the start belong with the
		// first readable one.
		isReadable := slices.ContainsFunc(b.Parts, func(p Part) bool { return !p.Damaged })
		if i > 0 && (!isReadable || !hasReadable) {
			sets.merge(i, i-1)
		}
		hasReadable = hasReadable || isReadable

		// A set that begins here has only new databases. If all of them have joined a known
		// cluster, they have replaced its members, and continue its history.
		if ids := b.clusters(); len(ids) == 1 {
			previous, isKnown := latest[ids[0]]
			if isKnown && sets.first(i) == i && cmp.Or(firstComplete[i], b).haveAllJoined() {
				sets.merge(i, previous)
			}
			latest[ids[0]] = i
		}
	}

	return sets
}

// linkByDatabase returns the sets of backups that are connected by the IDs of their databases.
func linkByDatabase(all []Backup) disjointSets {
	sets := make(disjointSets, len(all))
	latest := map[string]int{} // the last backup of each database ID so far
	for i := range all {
		sets[i] = i
		// Two clusters with the same schedule can save parts under one timestamp. Such a backup
		// must not connect their histories.
		if len(all[i].clusters()) > 1 {
			continue
		}
		for _, p := range all[i].ownParts() {
			if previous, isKnown := latest[p.Database]; isKnown && !p.Damaged {
				sets.merge(i, previous)
			}
			latest[p.Database] = i
		}
	}

	return sets
}

// clusters returns the distinct cluster IDs that the parts record.
func (b *Backup) clusters() (ids []string) {
	for _, p := range b.Parts {
		if p.Cluster != "" && !slices.Contains(ids, p.Cluster) {
			ids = append(ids, p.Cluster)
		}
	}
	return ids
}

// haveAllJoined reports whether every part has Part.Joined set.
func (b *Backup) haveAllJoined() bool {
	return !slices.ContainsFunc(b.ownParts(), func(p Part) bool { return !p.Joined })
}

// disjointSets is a union-find structure in which the lowest index represents its set.
type disjointSets []int

// first returns the lowest index in the set of i.
func (s disjointSets) first(i int) int {
	for s[i] != i {
		i = s[i]
	}
	return i
}

func (s disjointSets) merge(i, j int) {
	i, j = s.first(i), s.first(j)
	s[max(i, j)] = min(i, j)
}
