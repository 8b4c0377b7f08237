package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/lsm"
	"kvd/lsm/backup"
	"kvd/lsm/tier"
	"kvd/replication"
)

// restoreRunning writes what the nodes of a backup know together into a running node or cluster, as
// an import does.
func (p *program) restoreRunning(ctx context.Context, s tier.Store, b *backup.Backup,
	o restoreOptions) error {
	names, err := partsToRead(b, o.node)
	if err != nil {
		return err
	}
	var dbs []*lsm.DB
	defer func() {
		for _, db := range dbs {
			_ = db.Close() // it was only read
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
	p.forWriting()
	to, err := p.dialStore(ctx)
	if err != nil {
		return err
	}
	if err := p.restoreRules(ctx, to, dbs, o); err != nil {
		return errors.Join(err, to.Close())
	}
	_, inCluster := to.(clusterStore)
	durability := lsm.Async // it is flushed at the end
	if inCluster {
		durability = lsm.Sync
	}
	report := new(bulkReport)
	r := restorer{to: to, prefix: o.prefix, report: report}
	show := p.startProgress("restore", -1)
	im := importer{store: to, report: report, show: show,
		options: importOptions{prefix: o.prefix, resume: o.resume,
			verify:     !inCluster, // a quorum has synced it; --resume compares
			durability: durabilityFlag(durability)},
		load: func(it item) ([]byte, error) { return it.value, nil }}
	err = im.run(ctx, func(ctx context.Context, emit func(item) error, _ *bulkReport) error {
		return eachPair(ctx, dbs, func(key []byte, v replication.Values) error {
			if len(v.All) > 1 {
				return r.putAll(ctx, key, v)
			}
			return emit(item{key: bytes.Clone(key), value: bytes.Clone(v.All[0]), end: endOf(v, 0),
				size: int64(len(v.All[0]))})
		})
	})
	show.stop()
	did := "restored"
	if err = errors.Join(err, to.Close()); err != nil {
		did = "stopped early (continue with --resume): wrote"
	}
	if err := report.conclude(p, "kvd restore", did, err); err != nil {
		return err
	}
	return report.outcome("pairs")
}

// partsToRead returns the nodes of a backup that --node names: all, if it names none.
func partsToRead(b *backup.Backup, list string) (names []string, err error) {
	if list != "" {
		return strings.Split(list, ","), nil
	}
	for _, part := range b.Parts {
		names = append(names, part.Node)
	}
	if missing := b.Missing(); len(missing) > 0 {
		return nil, usagef("the backup is missing %s, so writes that were stored only there "+
			"cannot be restored; to restore the rest, add --node %s", strings.Join(missing, ", "),
			strings.Join(slices.DeleteFunc(names, func(n string) bool {
				return slices.Contains(missing, n)
			}), ","))
	}
	return names, nil
}

// eachPair calls fn with every pair of users, of a node by itself or of the nodes of a cluster.
func eachPair(ctx context.Context, dbs []*lsm.DB, fn printValues) error {
	_, isMember := errors.AsType[*replication.OwnedError](replication.CheckUnowned(dbs[0]))
	if !isMember {
		return offline{dbs[0], replication.PairsOf(dbs[0])}.scan(ctx, nil, nil, 0, fn)
	}
	return replication.EachMerged(dbs, func(key []byte, values []replication.Sibling) error {
		var v replication.Values
		for _, value := range values {
			v.All = append(v.All, value.Value)
			v.Expires = append(v.Expires, momentOf(value.Expires))
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		return fn(key, v)
	})
}

// equalSets reports whether a and b have the same values, each of them once.
func equalSets(a, b [][]byte) bool {
	return len(a) == len(b) && !slices.ContainsFunc(a, func(x []byte) bool {
		return !slices.ContainsFunc(b, func(y []byte) bool { return bytes.Equal(x, y) })
	})
}

// restorer writes keys with several values.
type restorer struct {
	to     store
	prefix string
	report *bulkReport
}

// putAll writes values that did not see each other, so that they do not here either.
func (r *restorer) putAll(ctx context.Context, key []byte, v replication.Values) error {
	key = append([]byte(r.prefix), key...)
	var to *replication.ClusterClient
	switch s := r.to.(type) {
	case clusterStore:
		to = s.c
	case aloneNode:
		to = s.values
	}
	there, err := to.Get(ctx, key, replication.ReadOptions{})
	if err == nil && equalSets(there.All, v.All) {
		r.report.found(key, v.All[0])
		return nil
	}
	if err == nil && len(there.All) > 0 {
		// A node by itself knows what a context has seen by its bytes: it would have seen those
		// that are written here.
		o := replication.WriteOptions{Context: there.Context}
		if _, err = to.Delete(ctx, key, o); err == nil {
			there, err = to.Get(ctx, key, replication.ReadOptions{})
		}
	}
	if err != nil {
		return err
	}
	for i, value := range slices.Backward(v.All) { // the one that was written last comes last
		o := replication.WriteOptions{Context: there.Context, Expires: endOf(v, i)}
		if _, err := to.Put(ctx, key, value, o); err != nil {
			return fmt.Errorf("%s: %w", printable(key), err)
		}
	}
	r.report.wrote(key, v.All[0])
	return nil
}
