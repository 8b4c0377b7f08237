package status

import (
	"fmt"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
	"kvd/replication"
)

// Severity is the severity of an Issue, named as in monitoring systems.
type Severity string

const (
	Warning  Severity = "warning"  // no data is known to be unavailable
	Critical Severity = "critical" // some data cannot be read or written
)

// Issue is a problem that needs an operator's attention, with a suggested fix.
type Issue struct {
	Severity Severity `json:"severity"`
	Node     string   `json:"node,omitempty"` // the affected node, if there is one
	What     string   `json:"what"`
	Do       string   `json:"do"`
}

func (t Issue) String() string { return t.What + ": " + t.Do }

// StandaloneTitle is the name of a standalone node in issues, since it has no ID.
const StandaloneTitle = "the node"

// NodeIssues returns the issues in a node's own status. For a cluster member they are only
// warnings, because other replicas can serve its data. Corruption on a member depends on the state
// of the other nodes, and is reported by Cluster.corruptionIssues.
func NodeIssues(name string, s *Node, now time.Time) (all []Issue) {
	worst, m := Critical, &s.Engine
	if s.Cluster != nil {
		worst = Warning
	}
	add := func(bad Severity, do, format string, args ...any) {
		all = append(all, Issue{bad, name, fmt.Sprintf(format, args...), do})
	}
	if s.Draining {
		add(worst, "restart it after it has exited", "%s is shutting down", name)
	}
	if m.State != "healthy" {
		add(worst, writeFailureAdvice(m.State), "%s takes no writes (%s)", name,
			EngineState(m.State))
	}
	if m.Damaged > 0 && s.Cluster == nil {
		all = append(all, CorruptionIssue(name, s, Critical, useBackup))
	}
	if m.Tier.IsAway {
		add(worst, "check the connection to the object store and the access keys",
			"the object store of %s does not respond, so remote SSTables cannot be read", name)
	}
	if e := m.Restore.Error; e != "" {
		add(worst, "fix the cause; the node retries automatically",
			"%s cannot download data from the backup that it is restoring (%s)", name,
			display.Escape(e))
	}
	if n := m.Restore.Failed; n > 0 {
		add(worst, "list the affected keys with kvd backup verify, or restore another backup",
			"%s cannot read %s of the backup that it is restoring", name,
			display.Plural(n, "SSTable"))
	}
	used := LocalBytes(m)
	if free := s.DiskFreeBytes; free != nil && *free < max(used/5, minFreeBytes) {
		add(Warning, "delete other files or enlarge the disk; compaction needs free space",
			"the disk of %s has only %s free for %s of data", name, display.Bytes(*free),
			display.Bytes(used))
	}
	if s.Backup != nil && s.Backup.Error != "" {
		add(Warning, "fix the cause, then run kvd backup to retry", "the last backup of %s "+
			"failed (%s)", name, display.Escape(s.Backup.Error))
	}
	return append(all, certificateIssues(name, s.Transport.CertExpires, now)...)
}

// EngineState formats the state of a node's engine for display.
func EngineState(state string) string { return display.Escape(cli.ServerPrefixes.Replace(state)) }

// minFreeBytes is the free space that compactions may need temporarily, even for a small database.
const minFreeBytes = 1.5e9

// useBackup is the advice for corruption when there is no other replica.
const useBackup = "restore a backup, or stop the node and copy the readable data to a new " +
	"directory with kvd debug salvage"

func CorruptionIssue(name string, s *Node, bad Severity, do string) Issue {
	return Issue{bad, name, fmt.Sprintf("%s has %s", name,
		display.Plural(s.Engine.Damaged, "corrupt SSTable")), do}
}

// LocalBytes returns the size of a node's SSTables on its local disk. It excludes data in an object
// store and data that a restore has not downloaded yet.
func LocalBytes(m *lsm.Metrics) int64 {
	n := -int64(m.Tier.Bytes + m.Restore.Bytes)
	for _, l := range m.Levels {
		n += int64(l.Bytes)
	}
	return max(n, 0)
}

// writeFailureAdvice returns the advice for an engine that rejects writes, based on the text of its
// state.
func writeFailureAdvice(state string) string {
	switch {
	case strings.Contains(state, lsm.ErrDiskFull.Error()):
		return "free disk space; writes then resume automatically"
	case strings.Contains(state, lsm.ErrSuspended.Error()):
		return "check its log for the cause; the node retries automatically"
	}
	return "check its log for the cause, fix it, and restart the node"
}

// certificateIssues reports a certificate that is due for renewal. end is its expiry time, or zero
// if it does not expire.
func certificateIssues(name string, end, now time.Time) []Issue {
	left := end.Sub(now)
	if end.IsZero() || left > renewalNotice {
		return nil
	}
	what := fmt.Sprintf("the certificate of %s expires in %s", name,
		display.Plural(int(left/(24*time.Hour)), "day"))
	if left <= 0 {
		what = "the certificate of " + name + " has expired, so nodes and clients reject it"
	}
	return []Issue{{Warning, name, what, "renew it with kvd cert node; the node loads the new " +
		"certificate within a minute, without a restart"}}
}

// IdentityIssues reports duplicate node IDs, and peers that reject the node whose ring is r.
func IdentityIssues(r *replication.Ring) (all []Issue) {
	var refusing []string
	for _, m := range r.Members {
		if m.Refuses {
			refusing = append(refusing, string(m.ID))
		}
		if len(m.Twins) > 0 {
			all = append(all, Issue{Warning, string(m.ID), "two running nodes use the ID " +
				string(m.ID), "stop one of them (" + strings.Join(m.Twins, ", ") + ")"})
		}
	}
	if len(refusing) > 0 {
		all = append(all, Issue{Warning, string(r.Self), fmt.Sprintf("%s is rejected by %s",
			r.Self, strings.Join(refusing, ", ")), "check that it is still a member, and that " +
			"all nodes have the same --cluster list, --buckets and certificate authority"})
	}
	return all
}

// renewalNotice is how long before its expiry a certificate is reported as due for renewal.
const renewalNotice = 30 * 24 * time.Hour
