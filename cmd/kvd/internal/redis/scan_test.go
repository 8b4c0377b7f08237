package redis

import (
	"bytes"
	"context"
	"fmt"
	"log/slog"
	"net"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// ringStore lists the keys of a standalone store in the order of a cluster, as one of its members.
type ringStore struct {
	frontend.Store
	ring      wire.Ring
	failAfter int // scans that succeed; 0: all
	scans     int
}

func (s *ringStore) Ring(context.Context) (wire.Ring, error) { return s.ring, nil }

func (s *ringStore) Close() error { return nil }

func (s *ringStore) ScanValues(ctx context.Context, lower, upper []byte, limit int, o client.ReadOptions,
	fn func(key []byte, v client.Values) error) error {
	all := make([]ring.Partition, ring.Partitions)
	for i := range all {
		all[i] = ring.Partition(i)
	}
	return s.ScanPartitions(ctx, all, lower, upper, limit, o, fn)
}

func (s *ringStore) ScanPartitions(ctx context.Context, parts []ring.Partition, lower, upper []byte, limit int,
	o client.ReadOptions, fn func(key []byte, v client.Values) error) error {
	if s.scans++; s.failAfter > 0 && s.scans > s.failAfter {
		return &client.UnavailableError{Need: 2, Got: 1}
	}
	byPart := map[ring.Partition][][]byte{}
	err := s.Store.ScanValues(ctx, lower, upper, 0, o, func(key []byte, _ client.Values) error {
		byPart[ring.PartitionOf(key)] = append(byPart[ring.PartitionOf(key)], bytes.Clone(key))
		return nil
	})
	var keys [][]byte
	for _, part := range parts {
		keys = append(keys, byPart[part]...)
	}
	for i := 0; i < len(keys) && (limit == 0 || i < limit) && err == nil; i++ {
		err = fn(keys[i], client.Values{All: [][]byte{nil}})
	}
	return err
}

// memberStore returns the store of the member self of a cluster of a, b and c on host.
func memberStore(store frontend.Store, self ring.NodeID, host string) *ringStore {
	s := &ringStore{Store: store, ring: wire.Ring{Self: self}}
	for i, id := range []ring.NodeID{"a", "b", "c"} {
		s.ring.Members = append(s.ring.Members, wire.RingMember{ID: id, Addr: fmt.Sprintf("%s:%d", host, 7400+i)})
	}
	return s
}

// dialStore connects to a new front end of a store.
func dialStore(t *testing.T, store frontend.Store) *terminal {
	t.Helper()
	d := New(Options{Store: store, Flush: true, Logger: slog.New(slog.DiscardHandler)})
	if err := d.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	d.Start()
	t.Cleanup(d.Server.Close)
	return dial(t, d)
}

// storeWithKeys returns a standalone store and its keys, sorted. Half of them share a partition.
func storeWithKeys(t *testing.T, n int) (frontend.Store, []string) {
	t.Helper()
	store := frontend.Standalone(storetest.Node(t))
	t.Cleanup(func() { _ = store.Close() })
	keys, pairs := make([]string, n), make([]client.Pair, n)
	for i := range n {
		keys[i] = fmt.Sprintf("k%d%s", i, strings.Repeat("{tag}", i%2))
		pairs[i] = client.Pair{Key: []byte("atomic/" + keys[i]), Value: []byte("v")}
	}
	if err := store.PutAll(t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
		t.Fatal(err)
	}
	slices.Sort(keys)
	return store, keys
}

// scanPage sends one SCAN and returns the next cursor and the keys.
func (c *terminal) scanPage(cursor string, count int) (next string, keys []string) {
	c.T.Helper()
	reply := c.do(fmt.Sprintf("SCAN %s COUNT %d", cursor, count))
	if reply[0] != '*' {
		c.T.Fatalf("SCAN %s: %s", cursor, reply)
	}
	words := strings.FieldsFunc(reply, func(r rune) bool { return strings.ContainsRune(`*[]" `, r) })
	return words[0], words[1:]
}

// scanAll runs a whole scan, each step on the connection that next returns, and sorts the keys.
func scanAll(next func() *terminal, count int) (all []string) {
	for cursor := "0"; ; {
		var keys []string
		cursor, keys = next().scanPage(cursor, count)
		if all = append(all, keys...); cursor == "0" {
			slices.Sort(all)
			return all
		}
	}
}

// TestEveryNodeCoversAllKeys checks that each node lists the keys of the whole cluster, even if
// clients cannot reach its peers.
func TestEveryNodeCoversAllKeys(t *testing.T) {
	t.Parallel()
	for _, host := range []string{"127.0.0.1", "10.0.0.1"} {
		store, want := storeWithKeys(t, 120)
		c := dialStore(t, memberStore(store, "b", host))
		for _, count := range []int{1, 7, 120, 5000} {
			if got := scanAll(func() *terminal { return c }, count); !slices.Equal(got, want) {
				t.Errorf("%s, COUNT %d: %d keys, want %d", host, count, len(got), len(want))
			}
		}
		if got := strings.Count(c.do("KEYS *"), `"k`); got != len(want) {
			t.Errorf("%s: KEYS lists %d keys, want %d", host, got, len(want))
		}
		story(t, c, `
			DBSIZE => :120
			FLUSHDB now => -ERR syntax error
			FLUSHDB ASYNC => +OK
			EXISTS `+strings.Join(want, " ")+` => :0`)
	}
}

// A front end that has never seen a cursor stands for another node, a restart or an eviction.
func TestCursorIsValidOnAnyNode(t *testing.T) {
	t.Parallel()
	store, want := storeWithKeys(t, 60)
	for name, s := range map[string]frontend.Store{"standalone": store,
		"cluster": memberStore(store, "a", "127.0.0.1")} {
		if got := scanAll(func() *terminal { return dialStore(t, s) }, 7); !slices.Equal(got, want) {
			t.Errorf("%s: %q, want %q", name, got, want)
		}
	}
	standalone, _ := dialStore(t, store).scanPage("0", 7)
	story(t, dialStore(t, memberStore(store, "a", "127.0.0.1")), "SCAN "+standalone+" => -"+string(errUnknownCursor))
}

func TestCursorOfDeletedKeySkipsNothing(t *testing.T) {
	t.Parallel()
	store, want := storeWithKeys(t, 60)
	s := memberStore(store, "a", "127.0.0.1")
	var got []string
	for cursor := "0"; ; {
		c, keys := dialStore(t, s), []string(nil)
		cursor, keys = c.scanPage(cursor, 7)
		if got = append(got, keys...); cursor == "0" {
			break
		}
		c.do("DEL " + strings.Join(keys, " "))
	}
	if slices.Sort(got); !slices.Equal(got, want) {
		t.Errorf("%q, want %q", got, want)
	}
}

func TestFastScanDoesNotEvictSlowCursor(t *testing.T) {
	t.Parallel()
	cache := cursorCache{maxBytes: cacheBytes(0)}
	at := func(i int) *scanPosition { return &scanPosition{after: fmt.Append(nil, i)} }
	slow := cache.issue(at(0), false)
	for i := range 2 * maxCursors { // it passes the same place
		if cache.use(cache.issue(at(i), false)) == nil {
			t.Fatalf("cursor %d is not cached", i)
		}
	}
	if cache.use(slow) == nil {
		t.Error("the cursor of the slow scan was evicted")
	}
	for i := range 2 * maxCursors { // abandoned scans
		cache.issue(at(-i), false)
	}
	if len(cache.entries) > maxCursors {
		t.Errorf("%d cursors are cached", len(cache.entries))
	}
}

func TestKeysWithOneHashGetDifferentCursors(t *testing.T) {
	t.Parallel()
	for _, isCluster := range []bool{false, true} {
		cache := cursorCache{maxBytes: cacheBytes(0)}
		p := positionAfter([]byte("k"), isCluster)
		first := cache.issue(p, isCluster)
		cache.entry(first).position = &scanPosition{[]byte("a key with the same hash"), p.part}
		second := cache.issue(p, isCluster)
		if second == first || cache.use(second) != p || !second.isValid(isCluster) || second.partition() != p.part {
			t.Errorf("%x after %x", second, first)
		}
	}
}

// CLUSTERDOWN means "not executed", which is false once keys have been deleted.
func TestInterruptedFlushSaysOutcomeUnknown(t *testing.T) {
	t.Parallel()
	store, _ := storeWithKeys(t, 1001)
	s := memberStore(store, "a", "127.0.0.1")
	s.failAfter = 1
	c := dialStore(t, s)
	if got := c.do("FLUSHDB"); !strings.HasPrefix(got, "-ERR outcome unknown") {
		t.Errorf("after 1000 keys: %s", got)
	}
	if got := c.do("FLUSHDB"); !strings.HasPrefix(got, "-CLUSTERDOWN") {
		t.Errorf("before the first key: %s", got)
	}
}

// A client in cluster mode must find exactly one primary, or it would list each key several times.
func TestClusterIsOneShard(t *testing.T) {
	t.Parallel()
	s := memberStore(nil, "b", "10.0.0.1")
	s.ring.Members[2].State = "down"
	d := New(Options{Store: s, Logger: slog.New(slog.DiscardHandler)})
	d.addr = &net.TCPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 6401}
	here, there := net.Pipe()
	d.Admit(there)
	defer d.Server.Close()
	c := &terminal{storetest.Talk(t, here)}
	a, b := (&clusterNode{id: "a"}).redisID(), (&clusterNode{id: "b"}).redisID()
	primary := b + " 10.0.0.1:6401@6401 myself,master - 0 0 1 connected 0-16383"
	replica := a + " 10.0.0.1:6400@6400 slave " + b + " 0 0 1 connected"
	story(t, c, `
		CLUSTER SLOTS => *[*[:0 :16383 *["10.0.0.1" :6401 "`+b+`"] *["10.0.0.1" :6400 "`+a+`"]]]
		CLUSTER NODES => "`+primary+`\n`+replica+`\n"
		CLUSTER REPLICAS `+b+` => *["`+replica+`"]
		CLUSTER MYID => "`+b+`"`)
	shards := c.do("CLUSTER SHARDS")
	if !strings.HasPrefix(shards, `*[*["slots" *[:0 :16383] "nodes" *[*["id" "`+b) ||
		strings.Count(shards, `"master"`) != 1 || strings.Count(shards, `"replica"`) != 1 {
		t.Error(shards)
	}
	// Clients of a loopback listener cannot reach the other nodes.
	local := New(Options{Store: s})
	local.addr = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 6379}
	if c, err := local.describe(); c != nil || err != nil {
		t.Errorf("%+v, %v", c, err)
	}
	for key, want := range map[string]int{"123456789": 12739, "foo": 12182, "{foo}bar": 12182, "": 0} {
		if got := SlotOf([]byte(key)); got != want {
			t.Errorf("%q is in slot %d, want %d", key, got, want)
		}
	}
}

func TestNodeWithoutMajorityIsNotAHealthyCluster(t *testing.T) {
	t.Parallel()
	for name, x := range map[string]struct {
		buckets          string
		members, reached int
		isDown           bool
	}{
		"one of three":          {"atomic=linearizable", 3, 1, true},
		"two of three":          {"atomic=linearizable", 3, 2, false},
		"one of two":            {"atomic=linearizable", 2, 1, false},
		"writes need no quorum": {"atomic=lww", 3, 1, false},
	} {
		s := memberStore(nil, "a", "127.0.0.1")
		s.ring.Buckets, s.ring.Members = x.buckets, s.ring.Members[:x.members]
		for i := range x.members {
			s.ring.Members[i].Connected, s.ring.Members[i].Partitions = i < x.reached, 1
		}
		d := New(Options{Store: s, Logger: slog.New(slog.DiscardHandler)})
		d.addr = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 6400}
		here, there := net.Pipe()
		d.Admit(there)
		c := &terminal{storetest.Talk(t, here)}
		for _, what := range []string{"SLOTS", "SHARDS", "NODES"} {
			if got := c.do("CLUSTER " + what); strings.HasPrefix(got, "-CLUSTERDOWN") != x.isDown {
				t.Errorf("%s: CLUSTER %s: %s", name, what, got)
			}
		}
		if got := c.do("CLUSTER INFO"); strings.Contains(got, "cluster_state:fail") != x.isDown {
			t.Errorf("%s: CLUSTER INFO: %s", name, got)
		}
		story(t, c, `CLUSTER KEYSLOT foo => :12182`)
		d.Server.Close()
	}
}

func TestScanThatChangesNodesTakesFewSteps(t *testing.T) {
	t.Parallel()
	store, want := storeWithKeys(t, 500) // all in one partition, as the store is standalone
	steps := 0
	got := scanAll(func() *terminal {
		steps++
		return dialStore(t, store)
	}, 2)
	if !slices.Equal(got, want) || steps > 25 {
		t.Errorf("%d of %d keys in %d steps", len(got), len(want), steps)
	}
}
