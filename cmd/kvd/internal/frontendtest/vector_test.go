package frontendtest

import (
	"cmp"
	"context"
	"slices"
	"time"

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
	late := make([]*cluster.Vector, len(v.Keys))
	frontend.Concurrently(len(v.Keys), func(i int) {
		if v.EndsHold {
			return
		}
		call := storeCall{"Get", string(v.Keys[i]), false}
		if i > 0 {
			call.method = furtherKey
		}
		began := time.Now()
		_, errs[i] = run(ctx, s, call, func(*fault) (any, error) { return nil, nil })
		if errs[i] == nil && !v.IsSnapshot && time.Since(began) >= time.Millisecond {
			late[i], errs[i] = s.readCopy(v, v.Keys[i:i+1]) // each key has a moment of its own
			v.Lease.Remove(late[i].Bytes)
		}
	})
	if err := cmp.Or(errs...); err != nil && v.IsSnapshot {
		v.Done(err)
		return
	}

	read, err := s.readCopy(v, v.Keys)
	if err == nil {
		v.Vector = read.Vector
		if at := slices.IndexFunc(errs, func(err error) bool { return err != nil }); at >= 0 {
			v.Err, v.FailedAt = errs[at], at
		}
		for i := range errs {
			if errs[i] == nil && late[i] != nil && v.Values[i].IsKnown {
				v.Values[i] = late[i].Values[0]
			}
			v.Values[i].IsKnown = v.Values[i].IsKnown && errs[i] == nil
		}
	}
	v.Done(err)
}

// readCopy reads keys with the options of v. After an error, the result is empty.
func (s *faultyStore) readCopy(v *cluster.Vector, keys [][]byte) (*cluster.Vector, error) {
	result := make(chan error, 1)
	read := *v
	read.Keys, read.Values, read.Done = keys, nil, func(err error) { result <- err }
	s.Store.ReadVectors([]*cluster.Vector{&read})
	if err := <-result; err != nil {
		return new(cluster.Vector), err
	}
	return &read, nil
}
