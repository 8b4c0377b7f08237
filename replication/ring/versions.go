package ring

import (
	"errors"
	"fmt"
	"strconv"
)

// VersionsAbove is the setting for a number that all new versions of linearizable keys exceed. It
// is set when a mirror, a cluster that copies another, is promoted to take its place, so that
// clients do not see versions decrease. Accepting a loss raises it too. It only increases: a change
// to a lower value, or a removal, has no effect.
const VersionsAbove = "versions-above"

// A JSON number represents integers exactly up to 2^53. maxVersionsAbove leaves half of that range
// for new versions.
const maxVersionsAbove uint64 = 1 << 52

// ErrVersionsExhausted refuses a loss or a restore after which versions would repeat, or would no
// longer be exact.
var ErrVersionsExhausted = errors.New("earlier losses and restores have used up the versions of " +
	"linearizable keys; export a backup with kvd export, and import it into a new cluster")

// VersionsAbove returns the value of the setting [VersionsAbove], or 0.
func (s Settings) VersionsAbove() uint64 {
	n, err := strconv.ParseUint(s[VersionsAbove], 10, 64)
	if err != nil {
		return 0
	}
	return n
}

func checkVersion(value string) error {
	if n, err := strconv.ParseUint(value, 10, 64); err != nil || n > maxVersionsAbove {
		return fmt.Errorf("must be a version of at most %d", maxVersionsAbove)
	}
	return nil
}

// raiseVersions returns the new settings, with a VersionsAbove that is at least that of t. An
// increase gives every partition a new partition epoch (Ownership.Since). This ends the Paxos
// rounds of all leaders of linearizable keys, and keeps a member that has missed the change from
// serving the requests of the others.
func (t *Topology) raiseVersions(next Settings) Settings {
	if next.VersionsAbove() <= t.Settings.VersionsAbove() {
		return next.with(Settings{VersionsAbove: t.Settings[VersionsAbove]})
	}
	t.FenceAll()
	return next
}

// SequenceBits is the number of low bits of a linearizable version that count the records of one
// Paxos round. The round is in the high bits. A JSON number has 53 exact bits, which leaves 29 for
// the round: enough for 500 million leader changes.
const SequenceBits = 24

// SkipRounds returns the highest version of the Paxos round that comes n rounds after that of v.
func SkipRounds(v, n uint64) uint64 { return (v>>SequenceBits+n+1)<<SequenceBits - 1 }
