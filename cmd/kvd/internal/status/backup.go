package status

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/ring"
)

// Backup is the backup status that a node reports. In a cluster, each member saves its own data as
// one part of a backup. The parts share a timestamp, the moment of the backup, and a backup is
// complete when the parts of all members exist.
type Backup struct {
	URL     string `json:"url"` // of the running backup, or else the last one
	Running bool   `json:"running"`
	Total   int64  `json:"total_bytes"`
	Done    int64  `json:"done_bytes"`
	Sent    int64  `json:"sent_bytes"`
	// Last is the moment of the last backup in which this node has seen the parts of all members.
	Last  *time.Time `json:"last,omitempty"`
	Error string     `json:"error,omitempty"` // why the last attempt failed, if it did
	// ErrorURL is the location that Error is about, if that is the one of the schedule.
	ErrorURL string `json:"error_url,omitempty"`

	// Verified is always set. Without it, a client of version 1.2 does not trust Last.
	Verified bool `json:"verified,omitempty"`
	// Incomplete is the moment of a later backup that lacks the parts of the nodes in Missing.
	Incomplete *time.Time `json:"incomplete,omitempty"`
	Missing    []string   `json:"missing,omitempty"`
	// Histories is the number of databases that had backups at URL when Last was completed.
	Histories int `json:"histories,omitempty"`
	// PruneError is why the pruning after the last scheduled backup has failed.
	PruneError string `json:"prune_error,omitempty"`

	// The remaining fields are known only in the node's own process.
	Made, Failed uint64        `json:"-"`
	Every        time.Duration `json:"-"` // the period of the schedule; 0 if there is none
}

// IsUnused reports whether the node has no schedule and has made no backup.
func (s *Backup) IsUnused() bool { return s == nil || s.URL == "" }

func (s *Backup) String() string {
	text := "no complete backup yet"
	if s.Last != nil {
		text = fmt.Sprintf("last complete backup %s ago", time.Since(*s.Last).Round(time.Second))
	}
	if s.Incomplete != nil {
		text += fmt.Sprintf("; the backup taken at %s is incomplete, without %s",
			s.Incomplete.Format(time.RFC3339), display.Escape(strings.Join(s.Missing, ", ")))
	}

	switch {
	case s.Running:
		text += fmt.Sprintf("; in progress: %s of %s", display.Bytes(s.Done),
			display.Bytes(s.Total))
	case s.Error != "":
		text += "; the last attempt failed: " + display.Escape(s.Error)
	}
	return text + "; destination " + s.URL
}

// TakeOverHint ends the error of a backup that "kvd backup --take-over" would make.
const TakeOverHint = "; only --take-over overrides this" // wire value

// TakeOverAdvice returns the advice for an error with TakeOverHint. command is the backup that
// has failed.
func TakeOverAdvice(command string) string {
	return "correct that, or use another location; if the backups there are lost or their source " +
		"no longer exists, run: " + command + " --take-over"
}

// retryAdvice says what to do about s.Error.
func (s *Backup) retryAdvice() string {
	if strings.Contains(s.Error, TakeOverHint) {
		return TakeOverAdvice("kvd backup " + display.ShellQuote(cmp.Or(s.ErrorURL, s.URL)))
	}
	return "fix the cause, then run kvd backup to retry"
}

// notices reports pruning that fails, and a location that holds the backups of several databases.
func (s *Backup) notices() (all []Notice) {
	if s != nil && s.PruneError != "" {
		all = append(all, Notice{
			What: "old backups were not pruned: " + display.Escape(s.PruneError),
			Do: "let the node read, write and delete everything at the backup location; it tries " +
				"again after the next scheduled backup"})
	}
	if s == nil || s.Histories < 2 {
		return all
	}
	return append(all, Notice{
		What: fmt.Sprintf("the backup location %s holds the histories of %d different databases",
			display.Escape(s.URL), s.Histories),
		Do: "list them with kvd backup ls; if the nodes have lost their data, restore it with " +
			"kvd restore --at TIME; if they were restored, run kvd backup URL --take-over; " +
			"otherwise use another location, or remove the unwanted " +
			"history with kvd backup prune --history TIME --keep 0, and take a backup"})
}

// backupNotices returns the notices of the member that has the most. All members share a backup
// location, so the notices of several members would repeat each other.
func (v *Cluster) backupNotices() (all []Notice) {
	for _, id := range slices.Sorted(maps.Keys(v.Nodes)) {
		if s := v.Nodes[id]; s != nil && len(s.Backup.notices()) > len(all) {
			all = s.Backup.notices()
		}
	}
	return all
}

// BackupIssues reports an incomplete latest backup, unless its missing parts are being saved. nodes
// are the nodes that responded.
func BackupIssues(nodes map[ring.NodeID]*Node) (all []Issue) {
	var latest *Backup // the view of the latest incomplete backup that has the most parts
	var complete time.Time
	for _, id := range slices.Sorted(maps.Keys(nodes)) {
		if nodes[id] == nil || nodes[id].Backup == nil {
			continue
		}

		s := nodes[id].Backup
		if s.Last != nil && s.Last.After(complete) {
			complete = *s.Last
		}
		if s.Incomplete != nil && s.supersedes(latest) {
			latest = s
		}
	}

	if latest == nil || !latest.Incomplete.After(complete) {
		return all
	}

	isIdle := func(node string) bool {
		s := nodes[ring.NodeID(node)]
		return s == nil || s.Backup == nil || !s.Backup.Running
	}
	// If every node with a missing part is running a backup, the backup is merely in progress.
	if !slices.ContainsFunc(latest.Missing, isIdle) {
		return all
	}

	return append(all, Issue{Severity: Warning,
		What: fmt.Sprintf("the backup taken at %s is incomplete, without the data of %s",
			latest.Incomplete.Format(time.RFC3339),
			display.Escape(strings.Join(latest.Missing, ", "))),
		Do: "check that every member is running and writes to the same destination (a directory " +
			"must be shared by all machines); wait for the scheduled retry, or run kvd backup"})
}

// supersedes reports whether the incomplete backup of s is later than that of other, or is the same
// one with fewer missing parts. other may be nil.
func (s *Backup) supersedes(other *Backup) bool {
	if other == nil || s.Incomplete.After(*other.Incomplete) {
		return true
	}
	return s.Incomplete.Equal(*other.Incomplete) && len(s.Missing) < len(other.Missing)
}

// BackupWindow is the time within which all nodes must take their checkpoints. Tombstones are
// purged after a grace period of ten minutes. With a longer window, an early checkpoint could have
// a key that was then deleted, and a late one no longer have its tombstone.
const BackupWindow = 9 * time.Minute
