package nodebackup

import (
	"context"
	"errors"
	"time"

	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm/backup"
	"kvd/replication/cluster"
)

// Schedule is a backup schedule, either as given by a node's flags or as in force.
type Schedule struct {
	url   string
	every time.Duration
	keep  int
}

// AddFlags defines the --backup flags of "kvd serve".
func (s *Schedule) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&s.url, "backup", "", "object store URL or directory for scheduled backups. In a "+
		"cluster, members that do not set this flag may also back up to this location; "+
		"docs/backup.md explains when. "+
		`A location set with "kvd node settings" takes precedence`)
	f.DurationVar(&s.every, "backup-every", DefaultPeriod,
		"interval between scheduled backups")
	f.IntVar(&s.keep, "backup-keep", 0, "number of complete backups to keep; 0 keeps all")
	cli.MarkSettings(f, "backup", "backup-every", "backup-keep")
}

// Check validates the flags, and makes a directory path absolute.
func (s *Schedule) Check() error {
	if s.every < time.Minute {
		return cli.Usagef("backup-every %v: must be at least one minute", s.every)
	}
	if s.keep < 0 {
		return cli.Usagef("backup-keep %d: must not be negative", s.keep)
	}
	if s.url == "" {
		return nil
	}
	url, err := StoreURL(s.url)
	s.url = url
	return err
}

// scheduledNode is what a backupScheduler drives.
type scheduledNode interface {
	// schedule returns the schedule in force. It is called every second.
	schedule(flags Schedule) Schedule
	// facts returns what the node needs to know of its cluster to plan a backup.
	facts() backupFacts
	// inspect lists the backups in a store from a moment on.
	inspect(ctx context.Context, url string, since time.Time) ([]backupState, error)
	saveAndPrune(ctx context.Context, s Schedule, moment time.Time) error
}

// backupScheduler makes the scheduled backups of one node. plan.go describes the protocol. A backup
// is identified by its timestamp, called its moment, and consists of one part from each node. A
// node saves its part from a checkpoint of its database.
type backupScheduler struct {
	node  scheduledNode
	flags Schedule

	current Schedule
	due     time.Time // of the next step
	since   time.Time // earlier backups need not be listed again
	// waiting is when the node last saved a part, or began to wait or fail. pollDelay grows from
	// then on. It is zero once the backup is done.
	waiting time.Time
	missed  time.Time // see backupFacts.missed

	// Members that cannot take their checkpoints together, or whose partitions keep moving, would
	// supersede each other's backups continually. A node therefore backs off until one is complete.
	beganLast time.Time     // when the node last began a new backup
	backoff   time.Duration // from then until it may begin another
}

const (
	// The interval between attempts or polls of the store grows from backupPollMin to
	// backupPollMax.
	backupPollMin = time.Second
	backupPollMax = time.Minute

	// backupPeriodsListed bounds how far back a node looks for a backup that others are finishing.
	backupPeriodsListed = 10
)

// pollDelay returns the time until the next poll, given the time waited so far.
func pollDelay(waited time.Duration) time.Duration {
	return min(max(waited/2, backupPollMin), backupPollMax)
}

// run takes each step when it is due, until ctx ends. It starts afresh if the schedule changes.
func (s *backupScheduler) run(ctx context.Context) {
	for pause := time.Duration(0); cli.Sleep(ctx, pause); {
		if schedule := s.node.schedule(s.flags); schedule != s.current {
			*s = backupScheduler{node: s.node, flags: s.flags, current: schedule}
		}
		pause = time.Second
		if s.current.url == "" {
			continue
		}
		// A step is never scheduled more than a period ahead. If it seems to be, the wall clock was
		// set back, and the step runs at once.
		if left := time.Until(s.due); left <= 0 || left > s.current.every {
			s.step(ctx)
		}
		pause = min(pause, time.Until(s.due))
	}
}

// step looks at the store, saves a part if one is needed, and sets the time of the next step.
func (s *backupScheduler) step(ctx context.Context) {
	every := s.current.every
	facts := s.node.facts()
	period := time.Now().Truncate(every)
	action, err := s.attempt(ctx, &facts)

	now := time.Now()
	s.due = period.Add(every)
	if err == nil && action == backupDone {
		s.waiting = time.Time{}
		s.backoff = 0
		return
	}

	if s.waiting.IsZero() || (err == nil && action != backupWait) {
		s.waiting = now
	}
	delay := pollDelay(now.Sub(s.waiting))
	// A refusal that lasts needs an operator, and each attempt reads all backups of the location.
	if errors.Is(err, backup.ErrNotOwner) {
		delay = max(delay, min(now.Sub(s.waiting), now.Sub(period))/2)
	}
	if poll := now.Add(delay); poll.Before(s.due) {
		s.due = poll
	}
}

// attempt lists the store, and saves a part if planBackup asks for one and the backoff allows it.
func (s *backupScheduler) attempt(ctx context.Context, facts *backupFacts) (backupAction, error) {
	seen, err := s.node.inspect(ctx, s.current.url, s.since)
	if err != nil {
		return backupWait, err
	}

	now := time.Now()
	s.since = now.Add(-backupPeriodsListed * s.current.every)
	// The next listing need not go back beyond the latest complete backup.
	for _, b := range seen {
		if len(b.missing) == 0 && b.moment.After(s.since) && !b.moment.After(now) {
			s.since = b.moment
		}
	}

	facts.missed = s.missed
	action, moment := planBackup(now, s.current.every, seen, facts)
	switch {
	case action == backupDone, action == backupWait:
		return action, nil
	case action == backupBeginNew && now.Sub(s.beganLast) < s.backoff:
		return backupWait, nil
	}

	if err = s.node.saveAndPrune(ctx, s.current, moment); err == nil && action == backupBeginNew {
		s.beganLast = now
		s.backoff = min(max(3*s.backoff, backupOnTime), status.BackupWindow, s.current.every)
	}
	// The other members have taken the checkpoints of that backup without this node, or a copy of
	// the node has used its timestamp.
	if errors.Is(err, cluster.ErrBackupTooLate) || errors.Is(err, backup.ErrMomentTaken) {
		s.missed = moment
	}
	return action, err
}
