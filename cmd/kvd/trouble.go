package main

import (
	"fmt"
	"strings"
	"time"

	"kvd/lsm"
	"kvd/replication"
)

// severity is how bad a trouble is, in the words of monitoring.
type severity string

const (
	warning  severity = "warning"  // no data is known to be unavailable
	critical severity = "critical" // some data cannot be read or written
)

// trouble is something that an operator has to mend.
type trouble struct {
	Severity severity `json:"severity"`
	Node     string   `json:"node,omitempty"` // that it is about, if it is about one
	What     string   `json:"what"`
	Do       string   `json:"do"`
}

func (t trouble) String() string { return t.What + ": " + t.Do }

// aloneTitle is what a node by itself is called among troubles; others have names.
const aloneTitle = "the node"

// nodeTroubles are those that a node tells of itself. What it cannot do others make up for in a
// cluster, so there only a warning comes of it. Of damage the other nodes have more to say: see
// clusterView.damageTroubles.
func nodeTroubles(name string, s *nodeStatus, now time.Time) (all []trouble) {
	worst, m := critical, &s.Engine
	if s.Cluster != nil {
		worst = warning
	}
	add := func(bad severity, do, format string, args ...any) {
		all = append(all, trouble{bad, name, fmt.Sprintf(format, args...), do})
	}
	if s.Draining {
		add(worst, "restart it after it has exited", "%s is shutting down", name)
	}
	if m.State != "healthy" {
		add(worst, mendWrites(m.State), "%s takes no writes (%s)", name, engineState(m.State))
	}
	if m.Damaged > 0 && s.Cluster == nil {
		all = append(all, damageTrouble(name, s, critical, useBackup))
	}
	if m.Tier.IsAway {
		add(worst, "check the connection to the object store and the access keys",
			"the object store of %s does not respond, so remote SSTables cannot be read", name)
	}
	if e := m.Restore.Error; e != "" {
		add(worst, "fix the cause; the node retries automatically",
			"%s cannot download data from the backup that it is restoring (%s)", name, harmless(e))
	}
	if n := m.Restore.Failed; n > 0 {
		add(worst, "list the affected keys with kvd backup verify, or restore another backup",
			"%s cannot read %s of the backup that it is restoring", name, plural(n, "SSTable"))
	}
	used := localBytes(m)
	if free := s.DiskFreeBytes; free != nil && *free < max(used/5, diskLeast) {
		add(warning, "delete other files or enlarge the disk; compaction needs free space",
			"the disk of %s has only %s free for %s of data", name, megabytes(*free),
			megabytes(used))
	}
	if s.Backup != nil && s.Backup.Error != "" {
		add(warning, "fix the cause, then run kvd backup to retry", "the last backup of %s "+
			"failed (%s)", name, harmless(s.Backup.Error))
	}
	return append(all, certificateTroubles(name, s.Transport.CertExpires, now)...)
}

// engineState formats the state of a node's engine for display.
func engineState(state string) string { return harmless(serverPrefixes.Replace(state)) }

// diskLeast is what compactions may take for a while, however small the data are.
const diskLeast = 1.5e9

// useBackup is what to do about damage when there is no other copy.
const useBackup = "restore a backup, or stop the node and copy the readable data to a new " +
	"directory with kvd debug salvage"

func damageTrouble(name string, s *nodeStatus, bad severity, do string) trouble {
	return trouble{bad, name, fmt.Sprintf("%s has %s", name,
		plural(s.Engine.Damaged, "corrupt SSTable")), do}
}

// localBytes is what the tables of a node take on its disk: not what is in an object store, or
// still in a backup.
func localBytes(m *lsm.Metrics) int64 {
	n := -int64(m.Tier.Bytes + m.Restore.Bytes)
	for _, l := range m.Levels {
		n += int64(l.Bytes)
	}
	return max(n, 0)
}

// mendWrites says what to do for an engine that takes no writes, by the text of its error.
func mendWrites(state string) string {
	switch {
	case strings.Contains(state, lsm.ErrDiskFull.Error()):
		return "free disk space; writes then resume automatically"
	case strings.Contains(state, lsm.ErrSuspended.Error()):
		return "check its log for the cause; the node retries automatically"
	}
	return "check its log for the cause, fix it, and restart the node"
}

// certificateTroubles says that a node's certificate is to be renewed; end is zero if it has none
// that expires.
func certificateTroubles(name string, end, now time.Time) []trouble {
	left := end.Sub(now)
	if end.IsZero() || left > renewalNotice {
		return nil
	}
	what := fmt.Sprintf("the certificate of %s expires in %s", name,
		plural(int(left/(24*time.Hour)), "day"))
	if left <= 0 {
		what = "the certificate of " + name + " has expired, so nodes and clients reject it"
	}
	return []trouble{{warning, name, what, "renew it with kvd cert node; the node loads the new " +
		"certificate within a minute, without a restart"}}
}

// identityTroubles are nodes of a cluster that are not taken for what they are, as one of them sees
// it.
func identityTroubles(r *replication.Ring) (all []trouble) {
	var refusing []string
	for _, m := range r.Members {
		if m.Refuses {
			refusing = append(refusing, string(m.ID))
		}
		if len(m.Twins) > 0 {
			all = append(all, trouble{warning, string(m.ID), "two running nodes use the ID " +
				string(m.ID), "stop one of them (" + strings.Join(m.Twins, ", ") + ")"})
		}
	}
	if len(refusing) > 0 {
		all = append(all, trouble{warning, string(r.Self), fmt.Sprintf("%s is rejected by %s",
			r.Self, strings.Join(refusing, ", ")), "check that it is still a member, and that " +
			"all nodes have the same --cluster list, --buckets and certificate authority"})
	}
	return all
}

// renewalNotice is how long before its expiry a certificate is reported as due for renewal.
const renewalNotice = 30 * 24 * time.Hour
