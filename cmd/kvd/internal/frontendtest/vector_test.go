package frontendtest

import (
	"cmp"
	"context"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/cluster"
)

// furtherKey is the method of the calls for all keys of a vector but the first.
const furtherKey = "Get in the same request"

// ReadVectors counts as a call for each key. As on a real node, the keys wait concurrently.
func (s *faultyStore) ReadVectors(all []*cluster.Vector) {
	for _, v := range all {
		go s.readVector(v)
	}
}

func (s *faultyStore) readVector(v *cluster.Vector) {
	ctx, cancel := context.WithDeadline(context.Background(), v.Deadline)
	defer cancel()
	errs := make([]error, len(v.Keys))
	if !v.EndsHold {
		frontend.Concurrently(len(v.Keys), func(i int) {
			call := storeCall{"Get", string(v.Keys[i]), false}
			if i > 0 {
				call.method = furtherKey
			}
			_, errs[i] = run(ctx, s, call, func(*fault) (any, error) { return nil, nil })
		})
	}
	if err := cmp.Or(errs...); err != nil && v.IsSnapshot {
		v.Done(err)
		return
	}

	read := *v
	read.Done = func(err error) {
		if err == nil {
			v.Vector = read.Vector
			if at := slices.IndexFunc(errs, func(err error) bool { return err != nil }); at >= 0 {
				v.Err, v.FailedAt = errs[at], at
			}
			for i := range errs {
				v.Values[i].IsKnown = v.Values[i].IsKnown && errs[i] == nil
			}
		}
		v.Done(err)
	}
	s.Store.ReadVectors([]*cluster.Vector{&read})
}
