package server

import (
	"bytes"
	"context"
	"errors"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/replication/cluster"
)

// A converted node must tier its data as a member does, without a restart: objects leave stubs on
// the local disk, so that they can be overwritten while the object store is unreachable.
func TestConversionAppliesTierOptions(t *testing.T) {
	t.Parallel()
	store, err := tier.OpenDir(t.TempDir())
	check(t, err)
	t.Cleanup(func() { check(t, store.Close()) })
	serving := make(chan struct{}, 2)
	s := open(t, Config{Dir: t.TempDir(), Listen: anyPort,
		Engine: lsm.Options{Tier: lsm.Tier{Store: store, After: time.Millisecond}},
		Hooks:  Hooks{Serving: func() { serving <- struct{}{} }}})
	ran := start(t, s)
	put(t, s, "k")
	convert(t, s)
	<-serving
	<-serving
	wantKey(t, s, "k")

	var object []byte
	lower, upper := cluster.ObjectKeys()
	it := s.db.NewIter(lsm.IterOptions{Lower: lower, Upper: upper})
	if it.First() {
		object = bytes.Clone(it.Key())
	}
	check(t, it.Close())
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	for isStub := false; !isStub; time.Sleep(10 * time.Millisecond) {
		if err := errors.Join(s.db.Flush(), s.db.Compact(ctx, nil, nil), ctx.Err()); err != nil {
			t.Fatalf("the object has no stub: %v; %+v", err, s.Status().Engine.Tier)
		}
		_, isStub, err = s.db.Hooks().GetStub(nil, object)
		check(t, err)
	}
	check(t, errors.Join(s.Close(), <-ran))
}
