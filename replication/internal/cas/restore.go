package cas

import (
	"math"
	"time"

	"kvd/replication/ring"
)

// A restored disk has forgotten the rounds that were used after the copy was taken, by the original
// and by earlier restores. Clients may still hold their versions, so it must skip those rounds.
//
// A margin covers the original. Only the clock tells one restore from the next, so the skip also
// grows with the age of the copy. It grows with the square root, because versions must stay below
// 2^53, which leaves too few rounds to spend one per second. Restores of a recent copy thus differ
// within milliseconds, and those of a copy from last month within seconds.

const (
	// MarginRounds exceeds the rounds that a node or a partition uses in years. A restart or a
	// change of the leader takes one.
	MarginRounds = 1 << 16

	roundsPerRootSecond = 1 << 10
	maxCopyAge          = 10 * 365 * 24 * time.Hour // a higher age comes from a wrong clock
	randomRounds        = 1 << 20                   // as many as for an age of twelve days

	exactRounds = 1 << (53 - sequenceBits) // a JSON or Lua number holds their versions exactly
)

// CheckRestore returns an error if too few rounds are left for a copy that has recorded the round
// last to skip MarginRounds.
func CheckRestore(last uint64) error {
	if spareRounds(last) < MarginRounds {
		return ring.ErrVersionsExhausted
	}
	return nil
}

// spareRounds limits a skip, in order to leave most of the exact range to later rounds.
func spareRounds(last uint64) uint64 { return (exactRounds - min(last, exactRounds)) / 8 }

// RoundAfterRestore returns the last round that a restored copy must treat as used. last is the
// round that it has recorded, and taken is when the copy was taken. If that is unknown (zero), or
// the clock is behind it, random takes the place of the age.
func RoundAfterRestore(last uint64, taken, now time.Time, random uint64) uint64 {
	skip := MarginRounds + random%randomRounds
	if age := now.Sub(taken); age > 0 && age < maxCopyAge {
		skip = MarginRounds + uint64(roundsPerRootSecond*math.Sqrt(age.Seconds()))
	}
	return last + min(skip, spareRounds(last))
}
