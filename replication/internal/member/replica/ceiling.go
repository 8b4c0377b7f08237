package replica

import (
	"fmt"

	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/version"
)

// A write can be delayed between its admission and the lock of its partition, while its client
// gives up and writes a newer value through another node. The write must not replace or outrank
// that value. It therefore carries a ceiling, an upper bound on its timestamp that was fixed before
// the delay. A stored value whose timestamp has reached the ceiling may be newer than the write.

// SetCeiling makes the update of one key fail with a *CeilingError if the key has a value with the
// given timestamp or a later one. Otherwise the update gets at most that timestamp. A ceiling must
// exceed w.Newest, and 0 means none. Either all keys of a Work have one, or none has.
func SetCeiling(w *Work, ceiling version.Stamp) { w.ceiling = ceiling }

// CeilingError means that an update has written nothing because of its ceiling.
type CeilingError struct{ Found version.Stamp }

func (e *CeilingError) Error() string {
	return fmt.Sprintf("the key has a value with the later timestamp %d", e.Found)
}

// checkCeilings returns a *CeilingError if the stored object of any key of w has reached that key's
// ceiling, except in a second round. Otherwise it returns the highest ceiling of the keys.
func checkCeilings(w *Work, changes []change) (highest version.Stamp, err error) {
	for i := range changes {
		ceiling := w.KeyAt(i).ceiling
		found := changes[i].old.MaxStamp()
		if ceiling > 0 && found >= ceiling && !w.IsSecondRound {
			return 0, &CeilingError{found}
		}
		highest = max(highest, ceiling)
	}
	return highest, nil
}

// yield completes a second round for a key that must not get the value again; see overwrite.Yield.
func (c *change) yield(seen version.Clock, w *Work) error {
	if c.stub != nil {
		return errNeedsValues
	}
	w.Result.Dot = overwrite.Value(w.Object).Dot
	return c.setResult(overwrite.Yield(c.old, seen, c.policy), w)
}

// limitTimestamp returns the timestamp of a write. The first argument is the reading of the node's
// hybrid logical clock, which is used unless it exceeds the ceiling. Otherwise the result is the
// wall clock, raised above newest (the latest timestamp that the write has seen) and capped at the
// ceiling. If each write simply took its ceiling, its timestamp would exceed the ceilings of
// concurrent writes, and make them fail.
//
// The low 16 bits of a timestamp are a logical counter; see writer.nextTimestamp.
func limitTimestamp(timestamp, ceiling, newest version.Stamp, wallMillis int64) version.Stamp {
	if ceiling == 0 || timestamp <= ceiling {
		return timestamp
	}
	return min(max(version.Stamp(wallMillis)<<16, newest+overwrite.MinStep), ceiling)
}
