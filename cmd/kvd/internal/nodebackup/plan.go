package nodebackup

import (
	"cmp"
	"slices"
	"strconv"
	"time"

	"kvd/cmd/kvd/internal/status"
	"kvd/replication/ring"
)

// A backup is identified by its moment, a timestamp, and has one part with the data of each node.
//
// The nodes of a cluster coordinate a scheduled backup through the object store alone. Each saves
// its part at the start of a period, and polls the store until the period has a complete backup. A
// node that is too late to add its part begins a new backup, which the others find and complete. So
// that they find it in time, a node announces a part before it uploads it: see announce.go.

const (
	// backupOnTime is how long after the moment of a backup a part still counts as on time. It
	// replaces the longer status.BackupWindow where a late checkpoint is not safe, or not needed.
	backupOnTime = 5 * time.Second

	// Off is the backup location that disables scheduled backups.
	Off = "off"
	// DefaultPeriod is the default interval between scheduled backups.
	DefaultPeriod = 24 * time.Hour
)

// backupState is the state of one backup in the store, as one node sees it.
type backupState struct {
	moment   time.Time
	missing  []string // nodes without a readable part
	hasOwn   bool     // the part of this node is there
	isSaving bool     // another member is uploading its part
	// isInOtherSet means that this node has saved a part, but from a checkpoint that was not taken
	// together with those of the other parts. A part cannot be replaced.
	isInOtherSet bool
}

// backupFacts are what a node needs to know of its cluster to plan a backup.
type backupFacts struct {
	members []string // that may hold data; none for a standalone node
	// movedAt is when partitions were last seen to move. A write may then be missing from the early
	// checkpoints of its new owners and from the late ones of its previous owners.
	movedAt time.Time
	// missed is the moment of a backup whose checkpoints were taken without this node.
	missed time.Time
	// started is when this member started, truncated to a second like the moment of a backup.
	started time.Time
}

type backupAction int

const (
	backupDone     backupAction = iota // the period has a complete backup
	backupWait                         // for the parts of other nodes
	backupAddPart                      // to the latest backup, or to the one that is due
	backupBeginNew                     // the latest backup cannot be completed any more
)

// planBackup decides what a node does next, given the backups in the store. The moment is that of
// the backup to save.
func planBackup(now time.Time, every time.Duration, seen []backupState, facts *backupFacts) (
	action backupAction, moment time.Time) {
	period := now.Truncate(every)
	latest := backupState{moment: period}
	for _, s := range seen {
		switch {
		case s.moment.Before(period), s.moment.After(now.Add(backupOnTime)):
			// It belongs to an earlier period, or is dated in the future.
		case len(s.missing) == 0:
			return backupDone, time.Time{}
		case !s.moment.Before(latest.moment):
			latest = s
		}
	}

	// The window is how long after the moment of a backup a node may still add its part. It is
	// short if there is no other member to wait for, or if partitions have moved; see movedAt.
	window := status.BackupWindow
	if len(facts.members) < 2 || facts.movedAt.After(latest.moment) {
		window = backupOnTime
	}

	isMember := func(node string) bool { return slices.Contains(facts.members, node) }
	// A backup is foreign if its parts are from other data than this node's. One that began before
	// this member started may be from a cluster that has since lost its disks. Adding a part would
	// merge the two histories, and the backups of the lost data would be pruned. For a standalone
	// node, any part in an incomplete backup is of another database.
	mayBeForeign := len(latest.missing) > 0 &&
		(facts.started.After(latest.moment) || len(facts.members) == 0)
	isTooLate := now.Sub(latest.moment) > window || latest.moment.Equal(facts.missed) ||
		latest.isInOtherSet || mayBeForeign
	switch {
	case latest.hasOwn && slices.ContainsFunc(latest.missing, isMember):
		return backupWait, time.Time{}
	case !latest.hasOwn && !isTooLate:
		return backupAddPart, latest.moment
	case latest.isSaving: // that member would be too late for a new backup
		return backupWait, time.Time{}
	}

	// Begin a new backup. Rounding its moment down to a whole minute makes nodes that retry at
	// about the same time choose the same backup. Round only to a second if the window is short, or
	// if the minute would precede the latest backup, a move of partitions or this node's start.
	moment = now.Truncate(time.Minute)
	if window == backupOnTime || !moment.After(latest.moment) || facts.movedAt.After(moment) ||
		facts.started.After(moment) {
		moment = now.Truncate(time.Second)
	}
	// A new backup needs a later moment than the latest one.
	if !moment.After(latest.moment) {
		return backupWait, time.Time{}
	}
	return backupBeginNew, moment
}

// asSettings returns the flags of a node as it publishes them to its cluster.
func (s Schedule) asSettings() ring.Settings {
	return ring.Settings{
		ring.FromFlags + ring.BackupURL:   s.url,
		ring.FromFlags + ring.BackupEvery: s.every.String(),
		ring.FromFlags + ring.BackupKeep:  strconv.Itoa(s.keep),
	}
}

// inCluster returns the schedule of a member with the flags s. Each value comes from the
// cluster-wide settings, else from the node's own flags if it has --backup, else from the flags
// that another node has published. The url is empty if no backups are scheduled.
func (s Schedule) inCluster(cluster ring.Settings) Schedule {
	flags := cluster
	if s.url != "" {
		flags = s.asSettings()
	}

	value := func(name string) string { return cmp.Or(cluster[name], flags[ring.FromFlags+name]) }
	url := cmp.Or(value(ring.BackupURL), cluster[ring.BackupSuspended])
	schedule := Schedule{url: url, every: DefaultPeriod}
	if schedule.url == Off {
		schedule.url = ""
	}
	if every, err := time.ParseDuration(value(ring.BackupEvery)); err == nil {
		schedule.every = max(every, time.Minute)
	}
	if keep, err := strconv.Atoi(value(ring.BackupKeep)); err == nil {
		schedule.keep = max(keep, 0)
	}
	return schedule
}

// observe updates the status from a listing of a store. Backups that are dated in the future are
// ignored: they would pass for recent until then.
func observe(s *status.Backup, seen []backupState, now time.Time) {
	for _, b := range seen {
		switch {
		case b.moment.After(now.Add(status.BackupWindow)): // dated in the future
		case s.Last != nil && b.moment.Before(*s.Last): // two stores may have the same moment
		case len(b.missing) == 0:
			s.Last = &b.moment
			if s.Incomplete != nil && !b.moment.Before(*s.Incomplete) {
				s.Incomplete = nil
				s.Missing = nil
			}
		case s.Incomplete == nil || !b.moment.Before(*s.Incomplete):
			s.Incomplete = &b.moment
			s.Missing = b.missing
		}
	}
}
