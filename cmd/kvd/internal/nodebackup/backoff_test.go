package nodebackup

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/status"
)

// isolatedMember cannot take its checkpoints together with the other member before connectedAt.
type isolatedMember struct {
	connectedAt time.Time
	backups     []backupState
}

func (m *isolatedMember) schedule(flags Schedule) Schedule { return flags }

func (m *isolatedMember) facts() backupFacts { return backupFacts{members: []string{"a", "b"}} }

func (m *isolatedMember) inspect(context.Context, string, time.Time) ([]backupState, error) {
	return m.backups, nil
}

func (m *isolatedMember) saveAndPrune(_ context.Context, _ Schedule, moment time.Time) error {
	b := backupState{moment: moment, hasOwn: true}
	if time.Now().Before(m.connectedAt) {
		b = backupState{moment: moment, isInOtherSet: true, missing: []string{"a"}}
	}
	m.backups = append(m.backups, b)
	return nil
}

func TestStaggeredStartDoesNotStallTheBackup(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		isolated, by time.Duration
		backups      int // at most, with incomplete ones
	}{
		{10 * time.Second, 40 * time.Second, 4},
		{time.Minute, 3 * time.Minute, 5},
		{100 * status.BackupWindow, 102 * status.BackupWindow, 106},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := &isolatedMember{connectedAt: time.Now().Add(c.isolated)}
			ctx, cancel := context.WithTimeout(t.Context(), c.by)
			defer cancel()
			(&backupScheduler{node: m, flags: Schedule{url: "x", every: DefaultPeriod}}).run(ctx)
			if n := len(m.backups); n > c.backups || !m.backups[n-1].hasOwn {
				t.Errorf("isolated for %v: %d backups after %v, the last %+v", c.isolated, n, c.by, m.backups[n-1])
			}
		})
	}
}
