package backup_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/lsm/backup"
)

func TestHistories(t *testing.T) {
	// A part is written as its database, its cluster if it records one, and "+" if the node has joined.
	// "?" is an unreadable part, and "-" a missing one. "'" after a cluster is its next generation.
	// "*" at the end is the part of a stopped node, which has no checkpoint set, and "#" that of another set.
	for name, c := range map[string]struct{ backups, want string }{
		"empty disks":                     {"aX+ bX+, aX+ bX+, cY+ dY+", "[[0 1] [2]]"},
		"empty disks, same cluster ID":    {"aX bX, cX dX eX+", "[[0] [1]]"},
		"empty disks, first part joined":  {"aX bX, eX+ -, cX dX eX+", "[[0] [1 2]]"},
		"empty disks, then replaced":      {"aX bX, cX dX, eX+ fX+", "[[0] [1 2]]"},
		"empty disks, released version":   {"a b, c d", "[[0] [1]]"},
		"replaced one by one":             {"a b, c b, c d", "[[0 1 2]]"},
		"all replaced between backups":    {"aX bX, cX+ dX+, cX dX", "[[0 1 2]]"},
		"only a new member has finished":  {"aX bX, cX+ -", "[[0 1]]"},
		"converted":                       {"a, aX bX+", "[[0 1]]"},
		"restored after empty disks":      {"aX bX, cY dY, aX bX", "[[0 2] [1]]"},
		"two clusters with one timestamp": {"aX bX, aX dY, cY dY", "[[0] [1] [2]]"},
		"the same, and with one ID":       {"aX bX, aX dX#, cX dX", "[[0 1] [2]]"},
		"a member is cut off":             {"aX bX cX, aX# bX cX, bX cX", "[[0 1 2]]"},
		"a new member is cut off":         {"aX bX, cX+ bX#", "[[0 1]]"},
		"cut off after a conversion":      {"a, cX+ aX#, aX", "[[0 1 2]]"},
		"cut off, without --join":         {"aX bX, cX bX#, aX bX", "[[0 1 2]]"},
		"cut off, released version":       {"a b, c b# ?, a b", "[[0 1 2]]"},
		"empty disks, founder cut off":    {"aX bX, cX# dX+ eX+", "[[0] [1]]"},
		"a stopped node of another":       {"aX bX, aX d*, cY dY", "[[0 1] [2]]"},
		"copy with other members":         {"aX bX, cX'+ dX'+", "[[0] [1]]"},
		"recovered":                       {"aX bX, aX' cX'+", "[[0 1]]"},
		"unreadable":                      {"?, aX, ?, bY ?, bY", "[[0 1 2] [3 4]]"},
	} {
		var all []backup.Backup
		for i, parts := range strings.Split(c.backups, ",") {
			b := backup.Backup{Moment: time.Unix(int64(i), 0)}
			for part := range strings.FieldsSeq(parts) {
				if part == "-" {
					b.Parts[0].Members = []string{part}
					continue
				}
				p := backup.Part{Node: part, Corrupt: part == "?"}
				if !p.Corrupt {
					p.Generation = uint64(strings.Count(part, "'"))
					p.Set = uint64(1 + strings.Count(part, "#") - strings.Count(part, "*"))
					part = strings.TrimRight(strings.ReplaceAll(part, "'", ""), "*#")
					p.Database = part[:1]
					p.Cluster, p.Joined = strings.CutSuffix(part[1:], "+")
				}
				b.Parts = append(b.Parts, p)
			}
			all = append(all, b)
		}
		var got [][]int64
		for _, history := range backup.Histories(all) {
			var moments []int64
			for _, b := range history {
				moments = append(moments, b.Moment.Unix())
			}
			got = append(got, moments)
		}
		if fmt.Sprint(got) != c.want {
			t.Errorf("%s: got %v, want %s", name, got, c.want)
		}
	}
}

func TestEmptyClusterDoesNotPruneTheBackupsOfLostData(t *testing.T) {
	t.Parallel()
	s, all := newMemory(), append(checkpoints(t, 2), checkpoints(t, 2)...)
	for i := range all {
		all[i].Members, all[i].Moment = []string{"node"}, moment.Add(time.Duration(i)*time.Hour)
		mustSave(t, s, all[i])
	}
	mustPrune(t, s, 1)
	checkListed(t, s, all[0], all[1], all[3])

	if _, err := backup.PruneHistory(t.Context(), s, all[3].Moment, 0); err != nil {
		t.Fatal(err)
	}
	for _, at := range []time.Time{all[0].Moment, all[3].Moment, {}} {
		if _, err := backup.PruneHistory(t.Context(), s, at, 0); err == nil {
			t.Errorf("no error for %v, although only one history is left", at)
		}
	}
	checkListed(t, s, all[0], all[1])
}

func TestPruningDoesNotMergeHistories(t *testing.T) {
	t.Parallel()
	for name, joined := range map[string][]backup.Source{
		"members replaced":      append(checkpoints(t, 2), checkpoints(t, 2)...),
		"restarted with --join": checkpoints(t, 4),
	} {
		t.Run(name, func(t *testing.T) {
			s, all := newMemory(), append(checkpoints(t, 1), joined...)
			for i := range all {
				all[i].Members, all[i].Moment = []string{"node"}, moment.Add(time.Duration(i)*time.Hour)
				all[i].Cluster, all[i].Joined = "X", i > 2
				mustSave(t, s, all[i])
			}
			mustPrune(t, s, 1)
			mustPrune(t, s, 1)
			checkListed(t, s, all[0], all[2], all[4])
		})
	}
}

func TestStandalonePartDoesNotAffectTheBackupOfACluster(t *testing.T) {
	standalone := backup.Part{Node: "node", Database: "s"}
	for _, name := range []string{"n1", "z1"} {
		member := backup.Part{Node: name, Members: []string{name}, Database: "a", Set: 7}
		shared := backup.Backup{Parts: []backup.Part{member, standalone}}
		slices.SortFunc(shared.Parts, func(a, b backup.Part) int { return strings.Compare(a.Node, b.Node) })
		if missing := shared.Missing(); len(missing) > 0 {
			t.Errorf("the backup of %s is missing %v", name, missing)
		}
		got := backup.Histories([]backup.Backup{shared,
			{Parts: []backup.Part{standalone}}, {Parts: []backup.Part{member}}})
		if len(got) != 2 || len(got[1]) != 1 || got[1][0].Parts[0].Node != "node" {
			t.Errorf("the standalone node has no history of its own: %v", got)
		}
	}
}

func TestMemberMayHaveTheNameOfAStandaloneNode(t *testing.T) {
	members := []string{"n1", "node"}
	b := backup.Backup{Parts: []backup.Part{{Node: "n1", Members: members}, {Node: "node", Members: members}}}
	if missing := b.Missing(); len(missing) > 0 {
		t.Errorf("the backup is missing %v", missing)
	}
}

func TestRemovingALostClusterKeepsTheBackupsOfItsSuccessor(t *testing.T) {
	t.Parallel()
	s, lost, successor := newMemory(), checkpoints(t, 1)[0], checkpoints(t, 2)[1]
	successor.Members = []string{"node"}
	mustSave(t, s, lost)
	mustSave(t, s, successor)
	if _, err := backup.PruneHistory(t.Context(), s, lost.Moment, 0); err != nil {
		t.Fatal(err)
	}
	checkListed(t, s, successor)
}

func TestCopyDoesNotPruneTheBackupsOfItsOriginal(t *testing.T) {
	t.Parallel()
	const latest = -1
	databases := []backup.Source{checkpoints(t, 1)[0], checkpoints(t, 1)[0]}
	// Backups are written as the hours of their timestamps. Pruning keeps two.
	for name, c := range map[string]struct {
		original, copy []int
		history        int
		want           []int
	}{
		"original is not due":     {[]int{0, 24}, []int{25, 26, 49}, latest, []int{0, 24, 26, 49}},
		"original is overdue":     {[]int{0, 24}, []int{48, 72}, latest, []int{0, 24, 48, 72}},
		"interval is unknown":     {[]int{0}, []int{48, 72}, latest, []int{0, 48, 72}},
		"copy has too few":        {[]int{0, 24}, []int{72}, latest, []int{0, 24, 72}},
		"scheduled, in an outage": {[]int{0, 24}, []int{48, 72}, 72, []int{0, 24, 48, 72}},
		"scheduled, much later":   {[]int{0, 24}, []int{48, 800}, 800, []int{0, 24, 48, 800}},
		"original is selected":    {[]int{0, 1, 2}, []int{3, 4, 800}, 0, []int{1, 2, 3, 4, 800}},
	} {
		t.Run(name, func(t *testing.T) {
			s, saved := newMemory(), map[int]backup.Source{}
			start := time.Now().Add(-100 * day).Truncate(time.Second)
			for i, hours := range [][]int{c.original, c.copy} {
				from := databases[i]
				from.Members = []string{"node"}
				for _, hour := range hours {
					from.Moment = start.Add(time.Duration(hour) * time.Hour)
					saved[hour] = from
					mustSave(t, s, from)
				}
			}
			if _, err := backup.PruneHistory(t.Context(), s, saved[c.history].Moment, 2); err != nil {
				t.Fatal(err)
			}
			all, err := backup.List(t.Context(), s)
			var got []int
			for _, b := range all {
				got = append(got, int(b.Moment.Sub(start).Hours()))
			}
			if err != nil || !slices.Equal(got, c.want) {
				t.Errorf("the backups %v remain, want %v (%v)", got, c.want, err)
			}
		})
	}
}

func TestPruneAfterAMissingPartFails(t *testing.T) {
	t.Parallel()
	s, from := newMemory(), newDatabase(t).checkpoint()
	from.Node, from.Moment = "a", moment
	mustSave(t, s, from)
	for node, at := range map[string]time.Time{"a": moment.Add(time.Hour), "b": moment} {
		if _, err := backup.PruneAfter(t.Context(), s, node, at, 1); err == nil {
			t.Errorf("no error for node %s at %s", node, at)
		}
	}
}

// Another cluster with the same ID, or a standalone node, saves a part under the timestamp of a cluster. Its schedule
// must not apply its limit to the backups of that cluster.
func TestSchedulePrunesOnlyItsOwnHistory(t *testing.T) {
	t.Parallel()
	for name, members := range map[string][]string{"b": {"a", "b"}, "node": nil} {
		t.Run(name, func(t *testing.T) {
			s, all, foreign := newMemory(), checkpoints(t, 4), newDatabase(t).checkpoint()
			for i := range all {
				all[i].Node, all[i].Members, all[i].Set = "a", []string{"a"}, 1
				all[i].Moment = moment.Add(time.Duration(i) * time.Hour)
			}
			foreign.Node, foreign.Members, foreign.Moment = name, members, all[2].Moment
			if members != nil {
				all[2].Members, foreign.Set = members, 2
			}
			for _, from := range all[:3] {
				mustSave(t, s, from)
			}
			pruneAfter := func(from backup.Source) {
				mustSave(t, s, from)
				if _, err := backup.PruneAfter(t.Context(), s, from.Node, from.Moment, 1); err != nil {
					t.Fatal(err)
				}
			}

			pruneAfter(foreign)
			if marks := s.names("pruned/"); len(marks) > 0 {
				t.Fatalf("the other schedule has pruned %q", marks)
			}
			all[3].Members = []string{"a", "slow"} // the only member with a limit need not finish last
			if pruneAfter(all[3]); len(s.names("pruned/")) == 0 {
				t.Error("the cluster's own schedule has pruned nothing")
			}
		})
	}
}
