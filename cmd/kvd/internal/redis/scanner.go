package redis

import (
	"bytes"
	"context"
	"errors"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// scanPosition is a position in a scan. The zero value is the beginning.
type scanPosition struct {
	after []byte         // the last key visited; nil at the start of part
	part  ring.Partition // always 0 on a standalone node
}

// scanner lists all keys of the store, on every node alike: a standalone node in key order, a
// cluster partition by partition. Neither order depends on which nodes exist or are up, so a scan
// can continue across any change of membership.
type scanner struct {
	store       frontend.Store
	memory      *budget.Memory
	partitioned atomic.Pointer[bool] // nil until the store has been asked
}

// isPartitioned reports whether the store is a cluster, which does not change while it is open.
func (s *scanner) isPartitioned(ctx context.Context) (bool, error) {
	if known := s.partitioned.Load(); known != nil {
		return *known, nil
	}
	_, err := s.store.Ring(ctx)
	if err != nil && !errors.Is(err, client.ErrNoCluster) {
		return false, err
	}
	isCluster := err == nil
	s.partitioned.Store(&isCluster)
	return isCluster, nil
}

// scan calls fn with up to limit keys (0: all) that have the prefix and follow from. It returns the
// position to continue at, or nil after the last key. It omits companion keys, in which package
// hashpages stores the parts of large collections. Without withValues, the values may be empty.
func (s *scanner) scan(ctx context.Context, from *scanPosition, prefix []byte, limit int,
	withValues bool, fn func(key, value []byte)) (next *scanPosition, err error) {
	if len(prefix) > kv.MaxKeyBytes { // a cluster would send it to every partition in vain
		return nil, nil
	}

	isCluster, err := s.isPartitioned(ctx)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	var visited atomic.Int64
	if s.memory != nil {
		go s.cancelIfStarved(ctx, cancel, &visited)
	}

	maxPassed := maxStandaloneCompanions
	if isCluster {
		maxPassed = 0
		if !withValues && s.omitsValues(ctx) {
			maxPassed = maxClusterCompanions
		}
	}

	count := 0
	unvisited := 0 // of the limit that the store has been given, toward which companion keys count
	var run companionRun
	visit := func(key []byte, v client.Values) error {
		visited.Add(1)
		unvisited--
		isPart := hashpages.IsPart(key)
		if !isPart {
			count++
			fn(key, v.All[0])
		}

		switch {
		case isPart && (run.add(key) > maxPassed || unvisited == 0):
			from = positionAfter(bytes.Clone(key), isCluster)
			from.after = lastCompanion(from.after)
			return errRestart
		case limit > 0 && count == limit:
			next = positionAfter(bytes.Clone(key), isCluster)
		case unvisited == 0:
			from = positionAfter(bytes.Clone(key), isCluster)
			return errRestart
		}
		return nil
	}

	remaining := func() int { return max(unvisited, 0) }
	o := client.ReadOptions{KeysOnly: !withValues}
	for err = errRestart; errors.Is(err, errRestart); {
		unvisited = max(limit-count, 0)
		pages := budget.LeaseOf(ctx).Fork() // an interrupted scan leaves its pages charged
		leased := budget.WithLease(ctx, pages)
		err = s.scanFrom(leased, *from, prefix, isCluster, o, remaining, visit)
		pages.Release()
	}
	if err != nil && context.Cause(ctx) == budget.ErrExhausted {
		err = budget.ErrExhausted
	}
	return next, err
}

// omitsValues reports whether the replicas of a cluster can send keys without their values. Only
// then is passing companion keys cheaper than a restart of the scan after them.
func (s *scanner) omitsValues(ctx context.Context) bool {
	r, err := s.store.Ring(ctx)
	return err == nil && ring.HasNewFeatures(r.Level)
}

// cancelIfStarved ends a scan that makes no progress while the node refuses requests for lack of
// memory. The store would otherwise retry its current request until the deadline of the whole scan.
func (s *scanner) cancelIfStarved(ctx context.Context, cancel context.CancelCauseFunc,
	visited *atomic.Int64) {
	for {
		before := visited.Load()
		refused := s.memory.Metrics().Refused
		select {
		case <-ctx.Done():
			return
		case <-time.After(2 * budget.MaxWait):
		}
		if visited.Load() == before && s.memory.Metrics().Refused > refused {
			cancel(budget.ErrExhausted)
		}
	}
}

// errRestart interrupts a scan so that it can continue after a run of companion keys, or make up
// for those that it has passed. A large hash may have far more of them than the number of keys that
// a client has asked for.
var errRestart = errors.New("the scan continues elsewhere")

// A scan skips the rest of the companion keys of a hash tag after passing this many. That discards
// the pages that it has prefetched. In a cluster those hold about as many keys, but a standalone
// node ends a page by the size of the values that it omits.
const (
	maxClusterCompanions    = 4096
	maxStandaloneCompanions = 64
)

// companionRun counts the consecutive companion keys of one hash tag.
type companionRun struct {
	head   []byte
	length int
}

func (r *companionRun) add(part []byte) (length int) {
	if head := part[:bytes.LastIndexByte(part, '}')]; !bytes.Equal(head, r.head) {
		*r = companionRun{head: append(r.head[:0], head...)}
	}
	r.length++
	return r.length
}

// lastCompanion takes a companion key (a part, in the terms of package hashpages), and returns a
// key that sorts after all companion keys with the same hash tag. Those continue after the tag with
// 'h' and a hexadecimal ID, and 'g' follows all hexadecimal digits.
func lastCompanion(part []byte) []byte {
	end := bytes.LastIndexByte(part, '}') + 1
	return append(part[:end:end], "hg"...)
}

// scanFrom visits the keys after from. remaining returns how many more keys to visit, and is
// always 0 for a scan without a limit.
func (s *scanner) scanFrom(ctx context.Context, from scanPosition, prefix []byte, isCluster bool,
	o client.ReadOptions, remaining func() int,
	visit func(key []byte, v client.Values) error) error {
	limit := remaining()
	lower := prefix
	upper := frontend.PrefixEnd(prefix)
	if bytes.Compare(from.after, prefix) >= 0 {
		lower = append(bytes.Clone(from.after), 0)
	}
	if !isCluster || (from.after == nil && from.part == 0) {
		return s.store.ScanValues(ctx, lower, upper, limit, o, visit)
	}

	err := s.store.ScanPartitions(ctx, []ring.Partition{from.part}, lower, upper, limit, o, visit)
	if err != nil || (limit > 0 && remaining() == 0) {
		return err
	}

	var rest []ring.Partition
	for part := int(from.part) + 1; part < ring.Partitions; part++ {
		rest = append(rest, ring.Partition(part))
	}
	return s.store.ScanPartitions(ctx, rest, prefix, upper, remaining(), o, visit)
}

func positionAfter(key []byte, isCluster bool) *scanPosition {
	if isCluster {
		return &scanPosition{key, ring.PartitionOf(key)}
	}
	return &scanPosition{after: key}
}

// locate finds the position of a cursor, the number with which a client continues a SCAN, if this
// node has not cached it. A cursor consists of a partition and a hash of the last key visited (see
// cursor.go), so locate searches the partition for that key. If the key has been deleted, or is too
// far in, the scan restarts at the beginning of the partition: SCAN may repeat keys, but must not
// skip any. locate also returns the number of keys that it has searched.
func (s *scanner) locate(ctx context.Context, c cursor, prefix []byte) (
	at *scanPosition, searched int, err error) {
	const maxSearched = 1 << 20
	isCluster, err := s.isPartitioned(ctx)
	if err != nil {
		return nil, 0, err
	}
	if !c.isValid(isCluster) {
		return nil, 0, errUnknownCursor
	}

	at = &scanPosition{part: c.partition()}
	errFound := errors.New("found")
	err = s.store.ScanPartitions(ctx, []ring.Partition{at.part}, prefix, frontend.PrefixEnd(prefix),
		maxSearched, client.ReadOptions{KeysOnly: true}, func(key []byte, _ client.Values) error {
			searched++
			if cursorOf(&scanPosition{key, at.part}, isCluster) != c {
				return nil
			}
			at.after = bytes.Clone(key)
			return errFound
		})

	if err != nil && !errors.Is(err, errFound) {
		return nil, 0, err
	}
	return at, searched, nil
}
