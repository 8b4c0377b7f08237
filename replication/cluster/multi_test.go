package cluster

import (
	"bytes"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/fields"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// onBothKindsOfNode runs test with a client of a cluster and with a client of a standalone node.
func onBothKindsOfNode(t *testing.T, test func(t *testing.T, c *client.ClusterClient, node client.Caller)) {
	t.Run("cluster", func(t *testing.T) {
		withSettledCluster(t, 3, func(t *testing.T, l *localCluster, c *client.ClusterClient) {
			test(t, c, LocalCaller{l.nodes[0]})
		})
	})
	t.Run("standalone", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c, node := testnode.Connect(t)
			test(t, c, &testnode.Direct{Node: node})
		})
	})
}

// withSettledCluster runs test with a fake clock, once the nodes have found that they are in sync.
func withSettledCluster(t *testing.T, nodes int, test func(*testing.T, *localCluster, *client.ClusterClient)) {
	synctest.Test(t, func(t *testing.T) {
		l := newLocalCluster(t, nodes)
		c := l.client()
		defer c.Close()
		time.Sleep(5 * time.Second)
		test(t, l, c)
	})
}

// requests returns the number of completed requests of a kind on all nodes.
func (l *localCluster) requests(kind wire.Kind) (n int) {
	for _, c := range l.nodes {
		m := c.node.Counters.Ops[kind].Snapshot(kind)
		n += int(m.OK + m.Failed)
	}
	return n
}

func TestMultiKeyRequestsMatchSingleRequests(t *testing.T) {
	onBothKindsOfNode(t, func(t *testing.T, c *client.ClusterClient, _ client.Caller) {
		ctx := t.Context()
		rule := ring.Change{Do: ring.Bucket, Bucket: "cp", Rule: "linearizable"}
		if _, err := c.MembersOrSelf(ctx, &rule, false); err != nil {
			t.Fatal(err)
		}
		// The same writes go to the keys that end in 0 one by one, and to those in 1 together.
		var results [2][]string
		var keys [][]byte
		for mode := range results {
			var writes []client.Write
			add := func(name string, o client.WriteOptions, isOutdated bool) {
				key := fmt.Append(nil, name, mode)
				if isOutdated {
					v, err := c.Get(ctx, key, client.ReadOptions{})
					_, putErr := c.Put(ctx, key, []byte("concurrent"), client.WriteOptions{})
					if err != nil || putErr != nil {
						t.Fatal(err, putErr)
					}
					o.Context = v.Context
				}
				writes = append(writes, client.Write{Key: key, Value: []byte(name), Options: o})
				keys = append(keys, key)
			}
			add("plain", client.WriteOptions{}, false)
			add("siblings", client.WriteOptions{}, true)
			add("ttl", client.WriteOptions{TTL: time.Hour, Durability: lsm.Async}, false)
			add("past", client.WriteOptions{Expires: time.Now().Add(-time.Hour)}, false)
			add("level", client.WriteOptions{Level: 9}, false)
			add("context", client.WriteOptions{Context: []byte("invalid")}, false)
			add("cp/plain", client.WriteOptions{}, false)
			add("cp/outdated", client.WriteOptions{}, true)
			results[mode] = make([]string, len(writes))
			record := func(i int, w client.Written, err error) {
				v, getErr := c.Get(ctx, writes[i].Key, client.ReadOptions{})
				results[mode][i] = fmt.Sprintf("%v %v %v %v: %s %d %v", err == nil, errors.Is(err, wire.ErrBadRequest),
					errors.Is(err, client.ErrCondition), w.Version > 0, v.All, len(v.Expires), getErr)
			}
			if mode == 1 {
				c.PutEach(ctx, writes, record)
				continue
			}
			for i, w := range writes {
				written, err := c.Put(ctx, w.Key, w.Value, w.Options)
				record(i, written, err)
			}
		}
		if !slices.Equal(results[0], results[1]) {
			t.Errorf("single requests:\n%q\nmulti-key request:\n%q", results[0], results[1])
		}
		for _, o := range []client.ReadOptions{{}, {Level: ring.One}, {Detail: true}} {
			c.GetEach(ctx, keys, o, func(i int, got client.Values, err error) {
				want, wantErr := c.Get(ctx, keys[i], o)
				if got.Nodes, want.Nodes = nil, nil; errors.Join(err, wantErr) != nil || !reflect.DeepEqual(got, want) {
					t.Errorf("%s with %+v: got %+v, %v; want %+v, %v", keys[i], o, got, err, want, wantErr)
				}
			})
		}
	})
}

func TestMultiKeyReadOfLargeValuesIsBounded(t *testing.T) {
	testform.Slow(t)
	onBothKindsOfNode(t, func(t *testing.T, c *client.ClusterClient, node client.Caller) {
		key, value := []byte("large"), bytes.Repeat([]byte("v"), 300<<10)
		if _, err := c.Put(t.Context(), key, value, client.WriteOptions{Level: ring.All}); err != nil {
			t.Fatal(err)
		}
		multi := wire.Op{Kind: wire.KindMultiRead}
		for range wire.MaxMultiKeys {
			multi.Value = fields.AppendField(multi.Value, (&wire.Op{Kind: wire.KindRead, Key: key}).Encode())
		}
		resp, err := node.Call(t.Context(), multi.Encode(), nil)
		if err != nil || len(resp) < 3*len(value) || len(resp) > wire.MaxMultiBytes+4*wire.MaxMultiKeys {
			t.Errorf("response of %d bytes, %v", len(resp), err)
		}
		all, err := c.GetAll(t.Context(), slices.Repeat([][]byte{key}, 10), client.ReadOptions{})
		if err != nil || slices.ContainsFunc(all, func(v client.Values) bool { return !bytes.Equal(v.All[0], value) }) {
			t.Errorf("GetAll lost the omitted reads: %v", err)
		}
	})
}

func TestPutAllReplicatesByPartition(t *testing.T) {
	withSettledCluster(t, 3, func(t *testing.T, l *localCluster, c *client.ClusterClient) {
		const partitions = 8
		pairs, level := testnode.PairsInPartitions(600, partitions), l.nodes[0].Ring().Level
		if err := c.PutAll(t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
			t.Fatal(err)
		}
		messages := 0
		for _, n := range l.nodes {
			messages += int(n.Counts().Received[env.MsgWrite])
			if r := n.Ring(); r.Objects != len(pairs) || r.Level != level {
				t.Errorf("%s has %d objects and feature level %d", r.Self, r.Objects, r.Level)
			}
		}
		if messages != 2*partitions {
			t.Errorf("%d write messages for %d partitions", messages, partitions)
		}
		if differing, err := c.CompareAll(t.Context(), pairs); err != nil || differing != nil ||
			l.requests(wire.KindRead) > 0 || l.requests(wire.KindDigest) > 3 {
			t.Errorf("CompareAll: %v, %v; %d reads", differing, err, l.requests(wire.KindRead))
		}
		// A duplicate key makes its group invalid, which must not fail the call.
		if err := c.PutAll(t.Context(), append(pairs[:50:50], pairs[0]), client.WriteOptions{}, nil); err != nil {
			t.Error(err)
		}
	})
}

func TestCompareAllFindsEveryDifference(t *testing.T) {
	onBothKindsOfNode(t, func(t *testing.T, c *client.ClusterClient, _ client.Caller) {
		ctx, pairs := t.Context(), testnode.PairsInPartitions(6, 1)
		pairs[3].Expires = time.Now().Add(time.Second)
		pairs[4].Value = nil
		if err := c.PutAll(ctx, pairs[:5], client.WriteOptions{}, nil); err != nil {
			t.Fatal(err)
		}
		_, putErr := c.Put(ctx, pairs[1].Key, []byte("other"), client.WriteOptions{})
		_, deleteErr := c.Delete(ctx, pairs[4].Key, client.WriteOptions{})
		if err := errors.Join(putErr, deleteErr); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		want := []int{1, 3, 4, 5}
		if got, err := c.CompareAll(ctx, pairs); err != nil || !slices.Equal(got, want) {
			t.Errorf("got %v, %v; want %v", got, err, want)
		}
		for i := range pairs { // alone, so that no other key causes the fallback to reads
			if got, err := c.CompareAll(ctx, pairs[i:i+1]); err != nil || (got != nil) != slices.Contains(want, i) {
				t.Errorf("pair %d: %v, %v", i, got, err)
			}
		}
	})
}

func TestPutAllWaitsForAReplicaOnlyWhileItIsResponsive(t *testing.T) {
	withSettledCluster(t, 3, func(t *testing.T, l *localCluster, c *client.ClusterClient) {
		pairs := testnode.PairsInPartitions(2, 1)
		last := slices.IndexFunc(l.place.Members, func(m ring.Member) bool { return m.ID == l.place.Owners(0)[2] })
		timed := func() time.Duration {
			start := time.Now()
			if err := c.PutAll(t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
				t.Fatal(err)
			}
			return time.Since(start)
		}
		timed()
		l.down[last].Store(true) // its connections stay up
		if took := timed(); took < env.SilentAfter || took > env.SilentAfter+env.CheckInterval {
			t.Errorf("the first write without the replica took %v", took)
		}
		if took := timed(); took >= env.CheckInterval {
			t.Errorf("a write waited %v for a replica that is known to be silent", took)
		}
		if differing, err := c.CompareAll(t.Context(), pairs); err != nil || differing != nil {
			t.Errorf("CompareAll: %v, %v", differing, err)
		}
	})
}

// A key with a timestamp from a clock that is far ahead must not pass it on to the rest of its group.
func TestIndependentBatchHasATimestampPerKey(t *testing.T) {
	withSettledCluster(t, 3, func(t *testing.T, l *localCluster, c *client.ClusterClient) {
		pairs := testnode.PairsInPartitions(3, 1)
		future := version.Stamp(time.Now().Add(1000*time.Hour).UnixMilli()) << 16
		seen := version.AppendContext(nil, nil, future, l.nodes[0].id, pairs[1].Key)
		_, err := c.Put(t.Context(), pairs[1].Key, nil, client.WriteOptions{Context: seen, Level: ring.All})
		if err := errors.Join(err, c.PutAll(t.Context(), pairs, client.WriteOptions{}, nil)); err != nil {
			t.Fatal(err)
		}
		for i, p := range pairs {
			if o, _, err := l.nodes[0].replica.Read(0, p.Key); err != nil || (o.MaxStamp() > future) != (i == 1) {
				t.Errorf("key %d has timestamp %d, %v", i, o.MaxStamp(), err)
			}
		}
	})
}
