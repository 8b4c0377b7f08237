package cas

import (
	"fmt"

	"kvd/replication/ring"
)

// At is the position of a record in the proposal order of its partition: a round (the Paxos ballot)
// in the high bits, and a sequence number within that round in the low bits. Each position is used
// for at most one record. The position at which a change was first proposed is the version of the
// resulting value.
type At uint64

const sequenceBits = ring.SequenceBits

// Round returns the round in which the record was proposed.
func (a At) Round() uint64 { return uint64(a) >> sequenceBits }

// String formats the position as "round.sequence".
func (a At) String() string {
	return fmt.Sprintf("%d.%d", a.Round(), uint64(a)&(1<<sequenceBits-1))
}

// EndOf returns the last position in a round.
func EndOf(round uint64) At { return makeAt(round, 1<<sequenceBits-1) }

func makeAt(round uint64, n uint32) At { return At(round<<sequenceBits | uint64(n)) }
