package compaction

import "time"

// Credit decides whether a compaction that no level target requires is worth its cost. The cost of
// a job is the size of its inputs, and its benefits are converted to the same unit, bytes. A job is
// earned, or paid for, if the benefits reach the cost. The package comment has a table of the
// rates.
type Credit struct {
	// Wasted is the credit from reads, in bytes: the work that they would have saved if the job had
	// run. It measures wasted work, not wasted space. See BlockCredit for the rates.
	Wasted uint64
	// IsIdle is set if no write competes with the job, and an Account allows it.
	IsIdle bool
	// IsAtRest is set if there has been no write for five minutes, so that no further one is
	// expected; see Account.IsAtRest.
	IsAtRest bool
}

// The credit for one byte that a job reclaims, during writes and when idle. Up to a quarter of the
// tree, or a tenth of an idle one, may therefore remain garbage.
const busyCredit, idleCredit = 4, 10

// The credit for the work that reads waste. Each takes about as long as compacting that many bytes.
const (
	BlockCredit     = 1 << 10  // a seek reads a block of a table in level 0
	TombstoneCredit = 16       // an iterator steps over a tombstone
	TableCredit     = 32 << 10 // a program opens a table in level 0
)

// cachedDiscount divides the credit of reads if level 0 is small relative to the level below it.
// The blocks of level 0 are then mostly in the block cache, and the next flush undoes the benefit
// of the job. The discount does not apply to a database at rest.
const cachedDiscount = 32

// Pays is the rule for all optional work. It reports whether a job has earned its cost, given the
// garbage that it reclaims and the newly written bytes that it merges into the tree. While writes
// continue, those bytes earn nothing, because merging them later with more is cheaper.
func (c Credit) Pays(cost, garbage, written uint64) bool {
	earned := busyCredit * garbage
	if c.IsIdle {
		earned = idleCredit * (garbage + written)
	}
	return cost <= earned+c.Wasted
}

const (
	// idleShare limits the work of idle periods to 1/idleShare of all other bytes written.
	idleShare = 10
	// restAfter is the pause after which a database is idle whatever its debt.
	restAfter = 5 * time.Minute
)

// Account decides which pauses of the writes count as idle periods, in which optional compactions
// get more credit. The length of a pause cannot be known when it begins, so the first pause always
// counts. The bytes that compactions write in it become a debt, which later writes repay. While the
// debt is high, only an unusually long pause counts. A program that pauses regularly thus writes
// little more than one that never does. Times are readings of one monotonic clock.
type Account struct {
	Overdraft uint64 // a debt of up to this many bytes delays nothing

	debt      uint64        // bytes; see NoteOutput
	idleAt    time.Duration // start of the last idle period
	writtenAt time.Duration // last write
}

// IsAtRest reports whether the last write was so long ago that no further one is expected.
func (a *Account) IsAtRest(now time.Duration) bool { return now-a.writtenAt >= restAfter }

// NoteWrite records the time of a write.
func (a *Account) NoteWrite(now time.Duration) {
	if a.IsAtRest(now) {
		a.debt = 0
	}
	a.writtenAt = now
}

// NoteOutput records the bytes that a flush or a compaction has written.
func (a *Account) NoteOutput(bytes uint64, isIdleWork bool) {
	if isIdleWork {
		a.debt += bytes
	} else {
		a.debt -= min(bytes/idleShare, a.debt)
	}
}

// BeginIdle begins an idle period and returns 0, or returns how much longer the pause must last. If
// the debt exceeds Overdraft, the pause must last twice the time from the last idle period to the
// last write, up to restAfter. Regular pauses are shorter.
func (a *Account) BeginIdle(now time.Duration) (wait time.Duration) {
	if a.idleAt > a.writtenAt {
		return 0 // the period continues
	}
	if a.debt > a.Overdraft {
		wait = a.writtenAt + min(2*(a.writtenAt-a.idleAt), restAfter) - now
		if wait > 0 {
			return wait
		}
		a.debt = 0
	}
	a.idleAt = now
	return 0
}
