package status

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/wire"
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

func (i Issue) String() string { return i.What + ": " + i.Do }

// Issues returns the issues that "kvd status" shows: those that concern the node itself and are
// evident from its status response.
func (s *Node) Issues(now time.Time) []Issue {
	if s.Cluster == nil {
		return s.localIssues(now)
	}
	all := append(IdentityIssues(s.Cluster), s.localIssues(now)...)
	if s.Health != nil {
		v := clusterFromGossip(s, now)
		all = slices.Concat(all, catchUpIssues(s.name(), s.Health, v.isUp), v.clockIssues())
		if s.Health.Losses > 0 {
			all = append(all, lossIssue(s.Health.Losses, "sloppy or for a cache",
				"the command that kvd health names"))
		}
	}
	if s.Engine.Damaged > 0 {
		all = append(all, s.corruptionIssue(Warning, "run kvd health for advice"))
	}
	return all
}

// localIssues returns the issues that do not involve other nodes. For a cluster member they are
// only warnings, because other replicas can serve its data. Corruption on a member depends on the
// state of the other nodes, and is reported by Cluster.corruptionIssues.
func (s *Node) localIssues(now time.Time) (all []Issue) {
	name := s.name()
	// worst is the severity of an issue that keeps this node from serving.
	worst := Critical
	m := &s.Engine
	if s.Cluster != nil {
		worst = Warning
	}

	add := func(severity Severity, do, format string, args ...any) {
		all = append(all, Issue{severity, name, fmt.Sprintf(format, args...), do})
	}
	if s.Draining {
		add(worst, "restart it after it has exited", "%s is shutting down", name)
	}

	switch state, disk := s.EngineState(), &m.Disk; {
	case state == DiskStalled:
		add(worst, state.advice(), "the disk of %s is stalled (%s has taken %s), so it takes no "+
			"writes", name, display.Escape(disk.StalledOp), display.Duration(disk.Stalled))
	case state == DiskFull:
		add(worst, state.advice()+s.tombstoneAdvice(), "%s takes no writes (%s)", name,
			s.EngineText())
	case state != Writable:
		add(worst, state.advice(), "%s takes no writes (%s)", name, s.EngineText())
	}

	if s.lacksUsers() {
		add(worst, "check its log; if no node has a readable copy of the users, replace them "+
			"with kvd auth reset", "%s refuses all users, because it lacks the current list", name)
	}
	if m.Damaged > 0 && s.Cluster == nil {
		all = append(all, s.corruptionIssue(Critical, useBackup))
	}

	const checkStore = "check --tier, the connection to the object store and the access keys"
	if m.Tier.IsAway {
		add(worst, checkStore,
			"the object store of %s does not respond, so remote SSTables cannot be read", name)
	} else if e := m.Tier.Error; e != "" {
		add(Warning, checkStore, "%s cannot move SSTables to or from its object store (%s)", name,
			display.Escape(e))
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

	all = append(all, s.resourceIssues()...)
	if s.Backup != nil && s.Backup.Error != "" {
		add(Warning, s.Backup.retryAdvice(), "the last backup of %s failed (%s)", name,
			display.Escape(s.Backup.Error))
	}
	return append(all, certificateIssues(name, s.Transport.CertExpires, now)...)
}

// useBackup is the advice for corruption when there is no other replica.
const useBackup = "restore a backup, or stop the node and copy the readable data to a new " +
	"directory with kvd debug salvage"

func (s *Node) corruptionIssue(severity Severity, do string) Issue {
	return Issue{severity, s.name(), fmt.Sprintf("%s has %s", s.name(),
		display.Plural(s.Engine.Damaged, "corrupt SSTable")), do}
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
func IdentityIssues(r *wire.Ring) (all []Issue) {
	var refusing []string
	for _, m := range r.Members {
		if m.Refuses {
			refusing = append(refusing, string(m.ID))
		}
		if len(m.Duplicates) > 0 {
			all = append(all, Issue{Warning, string(m.ID), "two running nodes use the ID " +
				string(m.ID), "stop one of them (" + strings.Join(m.Duplicates, ", ") + ")"})
		}
	}

	if len(refusing) > 0 {
		all = append(all, Issue{Warning, string(r.Self), fmt.Sprintf("%s is rejected by %s",
			r.Self, strings.Join(refusing, ", ")), "check that it is still a member of the same " +
			"cluster, and that all nodes have the same certificate authority"})
	}
	return all
}

// renewalNotice is how long before its expiry a certificate is reported as due for renewal.
const renewalNotice = 30 * 24 * time.Hour
