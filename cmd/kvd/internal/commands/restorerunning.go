package commands

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/cmd/kvd/internal/bulk"
	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/nodebackup"
	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/replication"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// restoreRunning implements "kvd restore --running". A backup has one part for each node. The
// function opens the parts as read-only databases, merges the replicas of each key, and writes the
// result into a running node or cluster, the target. The bucket rules are restored first
// (restorerules.go). Of the settings of caches and change feeds, some are restored before the keys
// and the others after them (restoresettings.go).
func restoreRunning(ctx context.Context, env *cli.Env, s tier.Store, b *backup.Backup,
	o restoreOptions) error {
	names, err := partsToRead(b, o.node)
	if err != nil {
		return err
	}

	var dbs []*lsm.DB
	defer func() {
		for _, db := range dbs {
			_ = db.Close() // opened read-only
		}
	}()

	for _, name := range names {
		part, err := b.Load(ctx, s, name)
		if err != nil {
			return err
		}
		db, err := backup.Open(ctx, s, &part)
		if err != nil {
			return fmt.Errorf("open the backup of %s: %w", name, err)
		}
		dbs = append(dbs, db)
	}

	env.UseBulkTimeout()
	to, err := env.Dial(ctx)
	if err != nil {
		return err
	}
	if err := restoreRules(ctx, env, to, dbs, o); err != nil {
		return errors.Join(err, to.Close())
	}

	settings := settingsRestorer{env: env, to: to, options: o}
	settings.begin(ctx, savedSettings(dbs))
	inCluster := to.Standalone == nil
	durability := lsm.Async // it is flushed at the end
	if inCluster {
		durability = lsm.Sync
	}

	report := new(bulk.Report)
	r := restorer{to: to, prefix: o.prefix, report: report}
	// An older node may not report its settings. All keys then keep their expiry times.
	if m, err := to.Members(ctx, nil, false); err == nil {
		r.caches = m.Settings.Caches()
	}

	show := env.StartProgress("restore", -1) // the total is unknown
	im := bulk.Importer{Store: bulk.Remote{Client: to}, Report: report, Progress: show,
		Options: bulk.ImportOptions{Prefix: o.prefix, Resume: o.resume,
			// The pairs are not read back from a cluster, because a quorum has synced each write. A
			// later run with --resume still compares the values.
			Verify:     !inCluster,
			Durability: cli.DurabilityFlag(durability)},
		Load: func(it formats.Pair) ([]byte, error) { return it.Value, nil }}

	err = im.Run(ctx, func(ctx context.Context, emit func(formats.Pair) error,
		_ *bulk.Report) error {
		return eachPair(dbs, func(key []byte, values []version.Sibling) error {
			if err := ctx.Err(); err != nil {
				return err
			}
			v := r.valuesToWrite(key, values)
			// The importer writes one value for each key, so siblings (concurrent values) bypass
			// it.
			if len(v.All) > 1 {
				return r.putSiblings(ctx, key, v)
			}
			return emit(formats.Pair{Key: bytes.Clone(key), Value: bytes.Clone(v.All[0]),
				Expires: cli.ExpiryOf(v, 0), Size: int64(len(v.All[0]))})
		})
	})

	show.Stop()
	if err == nil {
		settings.finish(ctx)
	}

	did := "restored"
	if err = errors.Join(err, to.Close()); err != nil {
		did = "stopped early (continue with --resume): wrote"
	}
	if err := report.Conclude(env, "kvd restore", did, err); err != nil {
		return err
	}
	return report.Outcome("pairs")
}

// partsToRead returns the nodes that --node names, or all nodes of the backup if it names none.
// A backup is identified by its timestamp, so a standalone node that was backed up at the same time
// as a cluster appears in that cluster's backup. Its part is skipped.
func partsToRead(b *backup.Backup, list string) (names []string, err error) {
	if list != "" {
		return strings.Split(list, ","), nil
	}

	isMember := func(p backup.Part) bool { return len(p.Members) > 0 }
	isOfCluster := slices.ContainsFunc(b.Parts, isMember)
	for _, part := range b.Parts {
		if !isOfCluster || isMember(part) || part.Node != nodebackup.StandaloneName {
			names = append(names, part.Node)
		}
	}

	if missing := b.Missing(); len(missing) > 0 {
		return nil, cli.Usagef("the backup is missing %s, so writes that were stored only there "+
			"cannot be restored; to restore the rest, add --node %s", strings.Join(missing, ", "),
			strings.Join(slices.DeleteFunc(names, func(n string) bool {
				return slices.Contains(missing, n)
			}), ","))
	}
	return names, nil
}

// eachPair calls fn for every user key of a standalone database, or of the merged databases of a
// cluster.
func eachPair(dbs []*lsm.DB, fn func(key []byte, values []version.Sibling) error) error {
	// CheckUnowned fails with an OwnedError for the database of a cluster member.
	_, isMember := errors.AsType[*replication.OwnedError](replication.CheckUnowned(dbs[0]))
	if isMember {
		return replication.EachMerged(dbs, fn)
	}
	it := replication.PairsOf(dbs[0]).Iter(nil, nil)
	for it.Next() {
		if err := fn(it.Key(), it.Values()); err != nil {
			return errors.Join(err, it.Close())
		}
	}
	return it.Close()
}

// valuesToWrite returns the values of a key with their expiry times. A cache bucket gives a key
// without a TTL its default TTL, and hides the resulting expiry time from clients. Writing that
// time explicitly would reveal it, so it is omitted if the bucket in the target has a default TTL
// of its own.
func (r *restorer) valuesToWrite(key []byte, values []version.Sibling) (v client.Values) {
	for _, value := range values {
		if value.HidesExpiry {
			if cache, _ := r.caches.Of(append([]byte(r.prefix), key...)); cache.TTL > 0 {
				value.Expires = 0
			}
		}
		v.All = append(v.All, value.Value)
		v.Expires = append(v.Expires, bulk.TimeOf(value.Expires))
	}
	return v
}

// equalSets reports whether a and b have the same values, each of them once.
func equalSets(a, b [][]byte) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(x []byte) bool {
		return !slices.ContainsFunc(b, func(y []byte) bool { return bytes.Equal(x, y) })
	})
}

// restorer adapts expiry times to the target, and writes the keys that have siblings.
type restorer struct {
	caches ring.CacheBuckets // of the target
	to     cli.Client
	prefix string
	report *bulk.Report
}

// putSiblings writes the values with the same causal context, so that they remain siblings.
func (r *restorer) putSiblings(ctx context.Context, key []byte, v client.Values) error {
	key = append([]byte(r.prefix), key...)
	to := r.to.ClusterClient
	there, err := to.Get(ctx, key, client.ReadOptions{}) // the values that the target has now
	if err == nil && equalSets(there.All, v.All) {
		r.report.Found(key, v.All[0])
		return nil
	}

	if err == nil && len(there.All) > 0 {
		// On a standalone node a context identifies values by their bytes, so it would also cover
		// the equal values that are written here. Delete the old values first.
		o := client.WriteOptions{Context: there.Context}
		if _, err = to.Delete(ctx, key, o); err == nil {
			there, err = to.Get(ctx, key, client.ReadOptions{})
		}
	}

	if err != nil {
		return err
	}

	for i, value := range slices.Backward(v.All) { // write the most recent value last
		o := client.WriteOptions{Context: there.Context, Expires: cli.ExpiryOf(v, i)}
		if _, err := to.Put(ctx, key, value, o); err != nil {
			return fmt.Errorf("%s: %w", display.Printable(key), err)
		}
	}
	r.report.Wrote(key, v.All[0])
	return nil
}
