package env

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/replication/ring"
)

// The members of a restored cluster must come from one backup. Otherwise a key whose tombstone was
// purged between two backups would return, and a transaction could be partly applied. Each restored
// member names its backup when it connects. Members of different backups reject each other, and the
// forced recovery that would make them one cluster is refused. All of this is in the control shard.

// Backup identifies the backup from which a member was restored. It is zero if there is none, or if
// it is unknown, as for a checkpoint.
type Backup struct {
	Moment int64 // its timestamp, in Unix seconds
	Parts  uint8 // the number of members that it contains, up to 255
}

// BackupTaken returns the backup of the given time and number of members, which is 0 for none.
func BackupTaken(at time.Time, parts int) Backup {
	if parts == 0 {
		return Backup{}
	}
	return Backup{Moment: at.Unix(), Parts: uint8(min(parts, 255))}
}

// Conflicts reports whether members from the two backups must not form a cluster. Members that
// have each backed up alone have no common backup, so theirs may differ.
func (b Backup) Conflicts(o Backup) bool {
	return b.Moment != o.Moment && min(b.Parts, o.Parts) > 0 && max(b.Parts, o.Parts) > 1
}

// String returns the timestamp as kvd restore --at takes it.
func (b Backup) String() string { return time.Unix(b.Moment, 0).UTC().Format(time.RFC3339) }

// NoteBackup records the backup of a member, which may be this node.
func (e *Env) NoteBackup(id ring.NodeID, b Backup) {
	if e.backups == nil {
		e.backups = make(map[ring.NodeID]Backup)
	}
	e.backups[id] = b
}

// BackupOf returns the backup of a member. Backups matter only until the recovery, which records
// the disks. A node on its recorded disk therefore knows of none, and no copy can disturb it.
func (e *Env) BackupOf(id ring.NodeID) Backup {
	if e.OnRecordedDisk() || e.IsLost(id) || (id == e.Self && !e.IsRestored()) {
		return Backup{}
	}
	return e.backups[id]
}

// AdmitsBackup reports whether a member's backup agrees with those of this node and of its other
// connected peers. The peers count because a node with an empty disk would copy data from them all.
func (e *Env) AdmitsBackup(id ring.NodeID) bool {
	return !slices.ContainsFunc(e.Place.Members, func(m ring.Member) bool {
		isConnected := m.ID == e.Self || e.Link(m.ID).Up
		return isConnected && e.BackupOf(m.ID).Conflicts(e.BackupOf(id))
	})
}

// MixedBackups describes the members that come from different backups, apart from those in ignored.
// It returns "" if there are none.
func (e *Env) MixedBackups(ignored []ring.NodeID) (problem, remedy string) {
	var groups []backupGroup
	for _, m := range e.Place.Members {
		b := e.BackupOf(m.ID)
		if b.Parts == 0 || slices.Contains(ignored, m.ID) {
			continue
		}

		i := slices.IndexFunc(groups, func(g backupGroup) bool { return g.Moment == b.Moment })
		if i < 0 {
			i = len(groups)
			groups = append(groups, backupGroup{Backup: b})
		}
		groups[i].Parts = max(groups[i].Parts, b.Parts) // a part may be added between two restores
		groups[i].members = append(groups[i].members, m.ID)
	}
	return describeMixed(groups)
}

// backupGroup is a backup with the members that were restored from it.
type backupGroup struct {
	Backup
	members []ring.NodeID
}

// describeMixed recommends the most complete backup, then the one that the most members have, and
// then the latest.
func describeMixed(groups []backupGroup) (problem, remedy string) {
	slices.SortFunc(groups, func(a, b backupGroup) int {
		return cmp.Or(cmp.Compare(b.Parts, a.Parts), cmp.Compare(len(b.members), len(a.members)),
			cmp.Compare(b.Moment, a.Moment))
	})
	if len(groups) < 2 || !groups[0].Conflicts(groups[1].Backup) {
		return "", ""
	}

	var sources []string
	for _, g := range groups {
		sources = append(sources, fmt.Sprintf("%s from %v", JoinIDs(g.members), g.Backup))
	}
	var others []ring.NodeID
	for _, g := range groups[1:] {
		others = append(others, g.members...)
	}
	node := "NAME"
	if len(others) == 1 {
		node = string(others[0])
	}

	problem = fmt.Sprintf("the members were restored from different backups (%s), which could "+
		"bring back deleted keys", strings.Join(sources, "; "))
	remedy = fmt.Sprintf("stop %s, and restore into an empty directory with: kvd restore URL "+
		"--node %s --data DIR --at %v; to do without a node instead, stop it and list it in "+
		"kvd node recover --dead", JoinIDs(others), node, groups[0].Backup)
	return problem, remedy
}
