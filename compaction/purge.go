package compaction

import (
	"context"
	"errors"
	"slices"

	"kvd/sstable"
)

// purge is the Reason of a job that rewrites one table within its level. The engine purges tables
// when the disk has no space for an ordinary job. It sets Env.Obsolete, so that the job also drops
// the entries that other tables have superseded. The job thus reclaims the garbage of its table,
// and needs space only for the entries that remain.
const purge = "purge"

// InPlace returns the job that purges m, whatever the value of Limits.FreeSpace. The step is Ready
// if there is a job, Blocked if it must wait for another, and Done if m is no longer in the tree.
func (p *Picker) InPlace(l *Levels, m *sstable.Meta, o *Limits) (Job, Step) {
	for level := range l {
		if !slices.Contains(l.Overlaps(level, m.Smallest.User, m.Largest.User), m) {
			continue
		}
		sizes := p.sizes.update(l)
		t := p.config.Targets(&sizes)
		j := makeJob(l, p.config, &t, level, level, []*sstable.Meta{m}, nil)
		j.Reason = purge
		if o.isBlocked(&j) {
			return Job{}, Blocked
		}
		return j, Ready
	}
	return Job{}, Done
}

// MeasureGarbage reads the input of a job from InPlace, and estimates the bytes that Run would
// free. It writes nothing.
func MeasureGarbage(ctx context.Context, j Job, e Env) (bytes uint64, err error) {
	m := j.Inputs[0][0]
	it, err := e.Open(m)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, it.Close()) }()

	filter := e.filterFor(&j)
	var garbage, total uint64
	for ok := it.First(); ok && ctx.Err() == nil; ok = it.Next() {
		k, value := sstable.Expire(it.Key(), it.Value(), e.Expired)
		_, v, _, err := filter.step(k)
		if err != nil {
			return 0, err
		}
		size := uint64(len(it.Key().User) + len(it.Value()))
		total += size
		if v != keep {
			garbage += size
		} else {
			garbage += uint64(len(it.Value()) - len(value))
		}
	}

	if err := errors.Join(it.Err(), ctx.Err()); err != nil || garbage == 0 {
		return 0, err
	}
	if garbage == total {
		return m.Bytes, nil
	}
	return max(scale(m.Bytes, garbage, total), 1), nil
}
