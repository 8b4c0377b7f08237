package mirror

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"

	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// side is the source or the target of a mirror.
type side struct {
	*client.ClusterClient
	name string // "source" or "target"
}

// settledRead returns only states that no failure of a minority can undo. Otherwise the mirror
// could skip a key because both sides seemed equal, and the change feed would report no event if
// one side then lost that write.
var settledRead = client.ReadOptions{Strict: true, Synced: true}

// scanKeys is the number of keys that a scan collects before it compares them.
const scanKeys = 1024

// identify returns a string that changes when the data of the side is restored or recreated. It
// fails unless the prefix has a change feed. The string comes with any batch of the feed, so
// identify watches a longer prefix that has no keys.
func (s side) identify(ctx context.Context, prefix []byte) (string, error) {
	batch, err := s.NextChanges(ctx, slices.Concat(prefix, []byte("\x00kvd-mirror")), nil, 0)
	if err != nil {
		return "", fmt.Errorf("read the change feed of the %s: %w", s.name, err)
	}
	return batch.Source, nil
}

// clusterOf returns the part of an identity that a restore or a loss does not change.
func clusterOf(identity string) string {
	cluster, _, _ := strings.Cut(identity, "-")
	return cluster
}

// readEach reads the keys of tasks, and calls found for each success, from several goroutines.
func (s side) readEach(ctx context.Context, tasks []*task, found func(*task, client.Values)) {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	keys := make([][]byte, len(tasks))
	for i, t := range tasks {
		keys[i] = t.key
	}
	s.GetEach(ctx, keys, settledRead, func(i int, v client.Values, err error) {
		if err != nil {
			tasks[i].err = fmt.Errorf("read the %s: %w", s.name, err)
			return
		}
		found(tasks[i], v)
	})
}

// scan calls visit with tasks (see copier.go) for the keys that have a prefix and lie in the given
// partitions. A large Redis collection is stored as its own key and several parts, which are
// internal keys (see ring.Companion). scan omits the parts, unless the prefix itself is that of
// such keys.
func (s side) scan(ctx context.Context, prefix []byte, parts []ring.Partition,
	visit func([]*task) error) error {
	var isListed [ring.Partitions]bool // a standalone node returns the keys of all partitions
	for _, part := range parts {
		isListed[part] = true
	}

	var tasks []*task
	err := s.ScanPartitions(ctx, parts, prefix, kv.AppendPrefixEnd(nil, prefix), 0,
		client.ReadOptions{Strict: true}, func(key []byte, _ client.Values) error {
			_, _, isPart := ring.ParseHashPart(key)
			if (isPart && !ring.IsCompanion(prefix)) || !isListed[ring.PartitionOf(key)] {
				return nil
			}
			tasks = append(tasks, &task{key: bytes.Clone(key)})
			if len(tasks) < scanKeys {
				return nil
			}
			full := tasks
			tasks = nil
			return visit(full)
		})

	if err != nil {
		return fmt.Errorf("scan the %s: %w", s.name, err)
	}
	return visit(tasks)
}

func allPartitions() []ring.Partition {
	parts := make([]ring.Partition, ring.Partitions)
	for i := range parts {
		parts[i] = ring.Partition(i)
	}
	return parts
}

// rule returns the rule of the bucket of a prefix.
func (s side) rule(ctx context.Context, prefix []byte) (ring.Rule, error) {
	members, err := s.MembersOrSelf(ctx, nil, false)
	if err != nil {
		return ring.Rule{}, fmt.Errorf("read the bucket rules of the %s: %w", s.name, err)
	}
	rules, err := ring.ParseRules(members.Buckets)
	if err != nil {
		return ring.Rule{}, fmt.Errorf("the %s has custom bucket rules: %w", s.name, err)
	}
	return rules.Rule(string(ring.BucketOf(prefix))), nil
}
