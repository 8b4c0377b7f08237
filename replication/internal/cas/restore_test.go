package cas

import (
	"testing"
	"time"
)

var backupTime = time.Date(2026, 12, 24, 6, 0, 0, 0, time.UTC)

const day = 24 * time.Hour

func TestLaterRestoreHasHigherRounds(t *testing.T) {
	const used = 5 // by the first restore
	for age, later := range map[time.Duration]time.Duration{
		time.Second: 100 * time.Millisecond, day: 5 * time.Second, 30 * day: time.Minute,
		5 * 365 * day: 5 * time.Minute,
	} {
		first := RoundAfterRestore(7, backupTime, backupTime.Add(age), 1000)
		second := RoundAfterRestore(7, backupTime, backupTime.Add(age+later), 0)
		if first < 7+MarginRounds || second <= first+used {
			t.Errorf("at the age %v: round %d, and %d after %v", age, first, second, later)
		}
	}
}

func TestRestoresDifferWithAWrongClock(t *testing.T) {
	for name, x := range map[string]struct{ taken, now time.Time }{
		"behind":      {backupTime, time.Unix(0, 0)},
		"far ahead":   {backupTime, backupTime.AddDate(100, 0, 0)},
		"unknown age": {time.Time{}, backupTime},
	} {
		a, b := RoundAfterRestore(7, x.taken, x.now, 0), RoundAfterRestore(7, x.taken, x.now, 99)
		if a == b || min(a, b) < 7+MarginRounds {
			t.Errorf("%s: rounds %d and %d", name, a, b)
		}
	}
}

func TestVersionsStayExactAfterRestores(t *testing.T) {
	round := uint64(0)
	for i := range 10_000 {
		if err := CheckRestore(round); err != nil {
			if i < 1000 {
				t.Errorf("restore %d: %v", i, err)
			}
			return
		}
		next := RoundAfterRestore(round, backupTime, backupTime.Add(day), 0)
		if next < round+MarginRounds || EndOf(next+1) >= 1<<53 {
			t.Fatalf("restore %d goes from round %d to %d", i, round, next)
		}
		round = next
	}
}
