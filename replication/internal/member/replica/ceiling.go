package replica

import (
	"fmt"

	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/version"
)

// A write can be delayed between its admission and the lock of its partition, while its client
// gives up and writes a newer value through another node. A ceiling on the timestamp keeps the
// write from replacing or outranking that value.

// SetCeiling makes the update of one key fail with a *CeilingError if the key has a value with the
// given timestamp or a later one. Otherwise the update gets at most that timestamp. A ceiling must
// exceed w.Newest, and 0 means none. Either all keys of a Work have one, or none has.
func SetCeiling(w *Work, ceiling version.Stamp) { w.ceiling = ceiling }

// CeilingError means that an update has written nothing because of its ceiling.
type CeilingError struct{ Found version.Stamp }

func (e *CeilingError) Error() string {
	return fmt.Sprintf("the key has a value with the later timestamp %d", e.Found)
}

// checkCeilings returns the highest ceiling of w, or a *CeilingError.
func checkCeilings(w *Work, changes []change) (highest version.Stamp, err error) {
	for i := range changes {
		ceiling := w.KeyAt(i).ceiling
		if found := changes[i].old.MaxStamp(); ceiling > 0 && found >= ceiling {
			return 0, &CeilingError{found}
		}
		highest = max(highest, ceiling)
	}
	return highest, nil
}

// limitTimestamp returns the timestamp of a write: the given one if it respects the ceiling, and
// otherwise one above newest that does. The latter comes from the wall clock, because the hybrid
// logical clock is ahead of the ceiling. If each write simply took its ceiling, its timestamp would
// exceed the ceilings of concurrent writes, and make them fail.
func limitTimestamp(timestamp, ceiling, newest version.Stamp, wallMillis int64) version.Stamp {
	if ceiling == 0 || timestamp <= ceiling {
		return timestamp
	}
	return min(max(version.Stamp(wallMillis)<<16, newest+overwrite.MinStep), ceiling)
}
