package node_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	. "kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Versions increase across deletions, power failures and the conversion to a cluster. Counters are
// exact, and a pair written by an earlier release is treated like any other value.
func TestVersionsIncreaseAcrossConversion(t *testing.T) {
	testform.Slow(t)
	for seed := range uint64(8) {
		g := &converter{t: t, rng: rand.New(rand.NewPCG(seed, 9)), disk: vfs.NewMem()}
		g.open()
		const keys = 5
		var sums [keys]int64
		name := func(i int) []byte { return fmt.Appendf(nil, "atomic/%d", i) }
		var old lsm.Batch
		for i := range keys { // as plain pairs
			old.Put(append([]byte("a"), name(i)...), []byte("\x007"))
			sums[i] = 7
		}
		if err := g.db.Apply(&old, lsm.Sync); err != nil {
			t.Fatal(err)
		}
		var newest [keys]uint64 // versions of a key
		// step runs a random operation on a key and checks its result.
		step := func(c *client.ClusterClient) {
			t.Helper()
			i := g.rng.IntN(keys)
			was, err := c.Get(t.Context(), name(i), client.ReadOptions{})
			if err != nil || len(was.All) != min(int(sums[i]), 1) || was.Version > max(newest[i], 1) {
				t.Fatalf("seed %d: %s is %q of version %d, the newest is %d, %v", seed, name(i),
					was.All, was.Version, newest[i], err)
			}
			switch g.rng.IntN(3) {
			case 0:
				sum, err := c.Add(t.Context(), name(i), 1, client.WriteOptions{})
				if sums[i]++; err != nil || sum != sums[i] {
					t.Fatalf("seed %d: the sum is %d, not %d, %v", seed, sum, sums[i], err)
				}
				now, err := c.Get(t.Context(), name(i), client.ReadOptions{})
				if err != nil || now.Version <= newest[i] {
					t.Fatalf("seed %d: version %d after %d, %v", seed, now.Version, newest[i], err)
				}
				newest[i] = now.Version
			case 1:
				if err := c.DeleteIf(t.Context(), name(i), client.IfVersion(was.Version)); err != nil {
					t.Fatal(err)
				}
				sums[i] = 0
			case 2:
				_, err := c.PutIf(t.Context(), name(i), nil, client.IfVersion(was.Version+1), client.WriteOptions{})
				if !errors.Is(err, client.ErrCondition) && !errors.Is(err, wire.ErrFuture) {
					t.Fatalf("seed %d: another version: %v", seed, err)
				}
			}
		}
		connect := func() *client.ClusterClient {
			here := func(string) (client.Caller, error) { return &testnode.Direct{Node: g.node}, nil }
			return client.NewClusterClient([]string{"here"}, here, wire.ErrInDoubt)
		}
		c := connect()
		for round := range 60 {
			step(c)
			if g.rng.IntN(6) == 0 {
				g.cutPower()
				c = connect()
			}
			if round == 30 {
				if err := g.node.Store().StartConversion(t.Context(), "n1", nil); err != nil {
					t.Fatal(err)
				}
			}
			if round > 30 && g.rng.IntN(4) == 0 {
				if _, err := g.node.Store().ConvertPage(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
		}
		g.becomeMember()
		c, stop := runConverted(t, g.db)
		last := slices.Max(newest[:])
		for i := range newest { // a standalone node has one counter for all keys
			newest[i] = last
		}
		for range 20 {
			step(c)
		}
		_ = stop()
		if err := g.db.Close(); err != nil {
			t.Error(err)
		}
	}
}

// An earlier release began the conversion and copied the keys under atomic/ as ordinary objects. They
// are copied again as Paxos records.
func TestConversionRecopiesLegacyVersionedKeys(t *testing.T) {
	g := &converter{t: t, disk: vfs.NewMem()}
	g.open()
	defer func() { _ = g.db.Close() }()
	key := []byte("atomic/k")
	var old lsm.Batch
	old.Put(append([]byte("a"), key...), []byte("\x007"))
	err := g.db.Apply(&old, lsm.Sync)
	if err == nil {
		err = g.node.Store().StartConversion(t.Context(), "n1", nil)
	}
	if err == nil {
		_, err = g.node.Store().Convert(t.Context())
	}
	place, placeErr := ring.NewPlacement(1, []ring.Member{{ID: "n1", Addr: "127.0.0.1:1"}}, 1)
	if err = errors.Join(err, placeErr); err != nil {
		t.Fatal(err)
	}
	dot := version.Dot{Actor: version.MakeActor(ring.NodeID("n1").Number(), standalone.FirstIncarnation), Seq: 1}
	o := version.Object{}.Update(nil, version.Sibling{Dot: dot, Stamp: 1, Value: []byte("7")}, version.KeepSiblings)
	if err := g.db.Put(replica.DataKey(ring.PartitionOf(key), key), o.AppendTo(nil), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	if err := cluster.BecomeMember(g.node.Store(), cluster.Options{Self: "n1", Placement: place}); err != nil {
		t.Fatal(err)
	}
	b, err := g.db.Get(replica.DataKey(ring.PartitionOf(key), key))
	if err == nil {
		o, err = version.DecodeObject(b)
	}
	if rec, isRecord := cas.RecordOf(o); err != nil || !isRecord || string(rec.Value) != "7" {
		t.Errorf("%+v, %v", o, err)
	}
}

// Concurrent increments are all counted, and no read returns a sum that was never reached.
func TestConcurrentIncrementsAreNotLost(t *testing.T) {
	c, node := testnode.Connect(t)
	const clients, enough = 8, 280
	key := []byte("atomic/visits")
	failed := make(chan error)
	for range clients {
		go func() {
			var err error
			for last := int64(0); last < enough && err == nil; {
				sum, addErr := c.Add(t.Context(), key, 1, client.WriteOptions{})
				value, getErr := node.Store().Get(nil, key)
				now, textErr := strconv.ParseInt(string(value), 10, 64)
				if err = errors.Join(addErr, getErr, textErr); err == nil && (sum <= last || now < sum) {
					err = fmt.Errorf("%d after %d, then %d", sum, last, now)
				}
				last = sum
			}
			failed <- err
		}()
	}
	for range clients {
		if err := <-failed; err != nil {
			t.Error(err)
		}
	}
	sum, err := c.Add(t.Context(), key, 0, client.WriteOptions{})
	if err != nil || sum != enough+clients-1 {
		t.Errorf("the sum is %d, %v", sum, err)
	}
}

// Versions keep increasing after a salvage that has lost the record of the last round.
func TestVersionsIncreaseAfterSalvage(t *testing.T) {
	c, node := testnode.Connect(t)
	key := []byte("atomic/k")
	was, err := c.PutIf(t.Context(), key, []byte("1"), client.IfAbsent, client.WriteOptions{})
	if err = errors.Join(err, node.DB().Delete(replica.RoundKey, lsm.Sync), RaiseVersions(node.DB())); err != nil {
		t.Fatal(err)
	}
	after := &testnode.Direct{Node: New(node.DB(), Options{})}
	c = client.NewClusterClient([]string{"here"}, func(string) (client.Caller, error) { return after, nil },
		wire.ErrInDoubt)
	now, err := c.PutIf(t.Context(), key, []byte("2"), client.IfPresent, client.WriteOptions{})
	if err != nil || now.Version <= was.Version {
		t.Errorf("version %d after %d, %v", now.Version, was.Version, err)
	}
}

// Durable versioned keys remain readable after a sync has failed.
func TestOldVersionsAreReadAfterAFailedSync(t *testing.T) {
	var isBroken atomic.Bool
	g := &converter{t: t, disk: vfs.NewMem()}
	g.fsys = vfs.NewFault(g.disk, func(o vfs.Op) error {
		if isBroken.Load() && o.Kind == vfs.OpSync {
			return syscall.EIO
		}
		return nil
	})
	g.open()
	dial := func(string) (client.Caller, error) { return &testnode.Direct{Node: g.node}, nil }
	c := client.NewClusterClient([]string{"here"}, dial, wire.ErrInDoubt)
	defer c.Close()
	for _, key := range []string{"atomic/old", "atomic/new"} {
		if _, err := c.Add(t.Context(), []byte(key), 1, client.WriteOptions{}); err != nil {
			t.Fatal(err)
		}
	}
	isBroken.Store(true)
	if _, err := c.Add(t.Context(), []byte("atomic/new"), 1, client.WriteOptions{}); err == nil {
		t.Fatal("the sync did not fail")
	}
	plain := client.NewClient(&testnode.Direct{Node: g.node}, testnode.ErrLost)
	if v, err := plain.Get(t.Context(), []byte("atomic/old"), nil); err != nil || string(v) != "1" {
		t.Errorf("a client reads %q, %v", v, err)
	}
	if v, err := c.Get(t.Context(), []byte("atomic/old"), client.ReadOptions{}); err != nil || string(v.All[0]) != "1" {
		t.Errorf("a client of clusters reads %q, %v", v.All, err)
	}
	if v, err := plain.Get(t.Context(), []byte("atomic/new"), nil); err == nil {
		t.Errorf("a value that is not durable was read: %q", v)
	}
	// A failed condition changes nothing, so its outcome must not be in doubt.
	_, err := c.PutIf(t.Context(), []byte("atomic/new"), nil, client.IfAbsent, client.WriteOptions{})
	if !errors.Is(err, lsm.ErrReadOnly) || errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a condition that is not met: %v", err)
	}
	_ = g.db.Close()
}

// If an invalid context were treated as an empty context, an absent key would be written.
func TestStandaloneNodeRejectsInvalidContext(t *testing.T) {
	single, _ := testnode.Connect(t)
	garbage := client.WriteOptions{Context: []byte("-1")}
	if _, err := single.Put(t.Context(), []byte("atomic/k"), nil, garbage); !errors.Is(err, wire.ErrBadRequest) {
		t.Errorf("got %v, want %v", err, wire.ErrBadRequest)
	}
}
