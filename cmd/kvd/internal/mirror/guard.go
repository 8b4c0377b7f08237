package mirror

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

var (
	// errSourceReplaced stops a mirror whose target may have the newest copy of the data.
	errSourceReplaced = errors.New("the source has been restored, recovered, converted or " +
		"recreated, or may have lost data, so the target may have newer data; list the " +
		"differences with --dry-run, and then either promote the target or run the mirror with " +
		"--accept-source")
	errLossUnknown = errors.New("too few replicas of the source respond to rule out a loss of " +
		"data; start the members that are down")
)

// guard keeps a mirror from copying a loss. A state of the source may be written to the target only
// if a check that began after its read has succeeded. A guard is safe for concurrent use.
//
// A source that has lost data looks like one whose keys were deleted or reverted, and copying that
// would destroy the last good copy. The guard therefore keeps a baseline, the disks of the source
// and their journal positions, and each check compares the source with it.
type guard struct {
	source side
	prefix []byte

	mu        sync.Mutex
	baseline  []byte    // see client.CheckLoss; unlike the cursors, it is kept across resets
	checkedAt time.Time // when the check that has returned baseline began
	err       error     // the loss, which is final
}

// unknownPartitions are those for which a check could not rule out a loss.
type unknownPartitions []ring.Partition

// errorFor returns nil if the check has succeeded for a key.
func (u unknownPartitions) errorFor(key []byte) error {
	if slices.Contains(u, ring.PartitionOf(key)) {
		return errLossUnknown
	}
	return nil
}

// check fails with errSourceReplaced unless the source has the data that it had at earlier checks.
func (g *guard) check(ctx context.Context) (unknownPartitions, error) {
	began := time.Now()
	baseline, _ := g.state()
	next, unknown, err := g.source.CheckLoss(ctx, g.prefix, baseline)

	g.mu.Lock()
	defer g.mu.Unlock()

	switch {
	case g.err != nil: // an earlier loss is final
	case errors.Is(err, client.ErrDataLost):
		g.err = fmt.Errorf("%w (%w)", errSourceReplaced, err)
	case errors.Is(err, client.ErrBadCursor):
		g.err = errSourceReplaced
	case err != nil:
		return nil, fmt.Errorf("read the change feed of the source: %w", err)
	case !began.Before(g.checkedAt):
		g.baseline = next
		g.checkedAt = began
	}

	return unknown, g.err
}

func (g *guard) state() (baseline []byte, loss error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.baseline, g.err
}

const lossInfix = "-loss-"

// lossID replaces the identity of the source in a record after a loss that has not changed that
// identity. No process of any version then resumes without --accept-source, and the flag for one
// loss does not accept the next.
func lossID(source string, baseline []byte) string {
	return fmt.Sprintf("%s%s%08x", source, lossInfix, crc32.ChecksumIEEE(baseline))
}

// idToAccept returns the value of --accept-source that replaces the recorded source.
func idToAccept(recorded, present string) string {
	if strings.HasPrefix(recorded, present+lossInfix) {
		return recorded
	}
	return present
}
