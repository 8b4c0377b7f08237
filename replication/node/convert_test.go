package node_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/cluster"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	. "kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// converter is a standalone node that is converted while it is written to and loses its power, and what its
// users know of it: the values of each key as shown makes them.
type converter struct {
	t    *testing.T
	rng  *rand.Rand
	disk *vfs.Mem
	fsys vfs.FS // in front of disk, if there is one
	db   *lsm.DB
	node *Node
	want map[string]string
	now  uint64                // wall clock, long ago
	due  *replica.ExpiryCursor // what is left of a sweep
}

// shown is value@end|value: the last one first, without an end if there is none.
func shown(values []version.Sibling) string {
	var all []string
	for _, v := range values {
		text := string(v.Value)
		if v.Expires > 0 {
			text += fmt.Sprintf("@%d", v.Expires)
		}
		all = append(all, text)
	}
	return strings.Join(all, "|")
}

// shownAt returns what of that is there at a wall-clock time.
func shownAt(all string, now uint64) string {
	var left []string
	for text := range strings.SplitSeq(all, "|") {
		_, end, ends := strings.Cut(text, "@")
		if at, _ := strconv.ParseUint(end, 10, 64); !ends || at > now {
			left = append(left, text)
		}
	}
	return strings.Join(left, "|")
}

// writeEnding writes a value that ends, or some that did not see each other.
func (g *converter) writeEnding() {
	g.now += g.rng.Uint64N(20_000)
	key := fmt.Sprintf("%c%d", 'a'+g.rng.IntN(4), g.rng.IntN(300))
	v := version.Sibling{Value: fmt.Appendf(nil, "e%d", g.rng.Uint32())}
	if g.rng.IntN(4) > 0 {
		v.Expires = g.now + 1 + g.rng.Uint64N(600_000)
	}
	if g.rng.IntN(4) == 0 {
		v.Expires = 4_000_000_000_000 // in a hundred years
	}
	w := standalone.ExpiringWrite{Write: wire.Write{Key: []byte(key), Value: v.Value}, Expires: v.Expires}
	if g.rng.IntN(2) == 0 {
		if err := g.node.Store().WriteAll(g.t.Context(), []standalone.ExpiringWrite{w}, lsm.Sync); err != nil {
			g.t.Fatal(err)
		}
		g.want[key] = shown([]version.Sibling{v})
		return
	}
	o, err := g.node.Store().Object(w.Key)
	if err != nil {
		g.t.Fatal(err)
	}
	there := o.ValuesAt(int64(g.now))
	seen := g.rng.IntN(len(there) + 1)
	_, err = g.node.Store().Replace(g.t.Context(), w, version.AppendSeen(nil, w.Key, there[:seen], false), int64(g.now),
		lsm.Sync)
	if err != nil {
		g.t.Fatal(err)
	}
	g.want[key] = shown(append([]version.Sibling{v}, there[seen:]...))
}

// sweep takes away some of what has ended, by what the index had then or before earlier writes.
func (g *converter) sweep() {
	if g.due == nil || g.due.IsDone() {
		g.due = replica.NewExpiryCursor(int64(g.now), true)
	}
	for !g.due.IsDone() && g.rng.IntN(8) > 0 {
		err := g.node.Store().SweepChunk(g.t.Context(), g.due, 1+g.rng.IntN(4), func() int64 { return int64(g.now) })
		if err != nil {
			g.t.Fatal(err)
		}
	}
}

func (g *converter) open() {
	fsys := g.fsys
	if fsys == nil {
		fsys = g.disk
	}
	db, err := lsm.Open("/db", lsm.Options{FS: fsys, MemtableBytes: 128 << 10})
	if err == nil {
		err = errors.Join(InitStandalone(db), ClaimStandalone(db))
	}
	if err != nil {
		g.t.Fatal(err)
	}
	g.db, g.node = db, New(db, Options{})
}

// becomeMember copies all that is left, and has the node found a cluster.
func (g *converter) becomeMember() {
	g.t.Helper()
	_, err := g.node.Store().Convert(g.t.Context())
	place, placeErr := ring.NewPlacement(1, []ring.Member{{ID: "n1", Addr: "127.0.0.1:1"}}, 1)
	if err = errors.Join(err, placeErr); err == nil {
		err = cluster.BecomeMember(g.node.Store(), cluster.Options{Self: "n1", Placement: place, Replicas: 3})
	}
	if err != nil {
		g.t.Fatal(err)
	}
}

// write does a few writes in one batch, durably.
func (g *converter) write() {
	switch g.rng.IntN(16) {
	case 0:
		g.sweep()
	case 1, 2, 3:
		g.writeEnding()
		return
	}
	var b lsm.Batch
	for range 1 + g.rng.IntN(4) {
		key := fmt.Sprintf("%c%d", 'a'+g.rng.IntN(4), g.rng.IntN(900))
		if g.rng.IntN(4) == 0 {
			b.Delete([]byte(key))
			delete(g.want, key)
			continue
		}
		value := strings.Repeat("v", g.rng.IntN(40)) + fmt.Sprint(g.rng.Uint32())
		b.Put([]byte(key), []byte(value))
		g.want[key] = value
	}
	r := wire.Request{Kind: wire.KindApply, Ops: wire.AppendOperations(nil, &b)}
	resp, _ := g.node.Call(context.Background(), r.AppendTo(nil), nil)
	if _, err := wire.DecodeResponse(resp); err != nil {
		g.t.Fatal(err)
	}
}

// cutPower has everything that was not synced lost, or a part of it.
func (g *converter) cutPower() {
	g.disk = g.disk.Crash(g.rng, vfs.CrashMode(g.rng.IntN(int(vfs.KeepOne)+1)))
	_ = g.db.Close() // frees its off-heap memory; it writes only to the disk from before the crash
	g.open()
}

// check compares what users see, and the copies, with what there should be.
func (g *converter) check() {
	g.t.Helper()
	got, want := map[string]string{}, map[string]string{}
	it := g.node.Store().IterAt(nil, nil, int64(g.now))
	last := ""
	for it.Next() {
		got[string(it.Key())] = shown(it.Values())
		if string(it.Key()) <= last {
			g.t.Fatalf("%s comes behind %s", it.Key(), last)
		}
		last = string(it.Key())
	}
	for key, values := range g.want {
		if left := shownAt(values, g.now); left != "" {
			want[key] = left
		}
	}
	if err := it.Close(); err != nil || !maps.Equal(got, want) {
		g.t.Fatalf("users see %d pairs, not %d, %v", len(got), len(want), err)
	}
	copied := map[string]string{}
	it = g.node.Store().IterAt(nil, nil, 0)
	for it.Next() {
		if g.node.Store().HasCopy(it.Key()) {
			copied[string(it.Key())] = shown(it.Values())
		}
		o := version.Object{Siblings: it.Values()}
		minute := replica.ExpiryMinute(o.NextExpiry())
		if minute == 0 {
			continue
		}
		if _, err := g.db.Get(replica.ExpiryKey(minute, ring.PartitionOf(it.Key()), it.Key())); err != nil {
			g.t.Fatalf("%s, which ends, in the index: %v", it.Key(), err)
		}
	}
	if err := it.Close(); err != nil {
		g.t.Fatal(err)
	}
	if got := g.copies(); !maps.Equal(got, copied) {
		g.t.Fatalf("there are %d copies, not %d", len(got), len(copied))
	}
}

func (g *converter) copies() map[string]string {
	copies := map[string]string{}
	lower, upper := replica.ObjectKeys()
	it := g.db.NewIter(lsm.IterOptions{Lower: lower, Upper: upper})
	for k, v := range it.All() {
		part, key, _ := replica.ObjectKey(k)
		o, err := version.DecodeObject(v)
		if err != nil || part != ring.PartitionOf(key) {
			g.t.Fatalf("copy of %q in partition %d: %v, %v", key, part, o, err)
		}
		copies[string(key)] = shown(o.Values())
	}
	if err := it.Close(); err != nil {
		g.t.Fatal(err)
	}
	return copies
}

// TestConversionAmidWritesAndPowerCuts: whenever a converting node is stopped, there is a copy of each
// pair up to the cursor and of no other; at the end a cluster has all that the node had.
func TestConversionAmidWritesAndPowerCuts(t *testing.T) {
	testform.Slow(t)
	for seed := range uint64(12) {
		g := &converter{t: t, rng: rand.New(rand.NewPCG(seed, 9)), disk: vfs.NewMem(), want: map[string]string{}}
		g.open()
		for range 900 {
			g.write()
		}
		if err := g.node.Store().StartConversion(t.Context(), "n1", nil); err != nil {
			t.Fatal(err)
		}
		for done := false; !done; {
			switch g.rng.IntN(8) {
			case 0:
				g.cutPower()
				g.check()
			case 2:
				if g.rng.IntN(8) == 0 {
					g.goBack()
				}
			case 1:
				n, err := g.node.Store().ConvertPage(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				done = n == 0
			default:
				g.write()
			}
		}
		for range 20 {
			g.write()
		}
		g.cutPower()
		g.check()
		g.join(seed)
	}
}

// goBack gives the pass up, and begins anew: amid the way back, or when no copy is left.
func (g *converter) goBack() {
	if err := g.node.Store().AbortConversion(nil); err != nil {
		g.t.Fatal(err)
	}
	for range g.rng.IntN(12) {
		g.write()
		n, err := g.node.Store().ConvertPage(g.t.Context())
		if err != nil {
			g.t.Fatal(err)
		}
		if g.rng.IntN(4) == 0 {
			g.cutPower()
		}
		if g.check(); n == 0 {
			if copies := g.copies(); len(copies) != 0 || g.node.MemberID() != "" {
				g.t.Fatalf("the node still has %d copies of what it gave up", len(copies))
			}
		}
	}
	if err := g.node.Store().StartConversion(g.t.Context(), "n1", nil); err != nil {
		g.t.Fatal(err)
	}
}

// join has the node go on in a cluster.
func (g *converter) join(seed uint64) {
	place, err := ring.NewPlacement(1, []ring.Member{{ID: "n1", Addr: "127.0.0.1:1"}}, 1)
	if err != nil {
		g.t.Fatal(err)
	}
	o := cluster.Options{Self: "n1", Placement: place, Replicas: 3}
	if err := cluster.BecomeMember(g.node.Store(), o); err != nil {
		g.t.Fatal(err)
	}
	if err := standalone.DropConverted(context.Background(), g.db); err != nil {
		g.t.Fatal(err)
	}
	if _, owned := errors.AsType[*ring.OwnedError](CheckUnowned(g.db)); !owned ||
		!standalone.HasOnlyClusterRecords(g.db) {
		g.t.Fatalf("seed %d: the database is not that of a node of a cluster", seed)
	}
	ctx := g.t.Context()
	member, stop := runConverted(g.t, g.db)
	defer func() {
		_ = stop()
		if err := g.db.Close(); err != nil {
			g.t.Error(err)
		}
	}()
	keys := slices.Sorted(maps.Keys(g.want))
	now := uint64(time.Now().UnixMilli())
	for _, key := range keys[:100] {
		v, err := member.Get(ctx, []byte(key), client.ReadOptions{})
		var got []version.Sibling
		for i := range v.All {
			got = append(got, version.Sibling{Value: v.All[i]})
			if v.Expires != nil && !v.Expires[i].IsZero() {
				got[i].Expires = uint64(v.Expires[i].UnixMilli())
			}
		}
		if want := shownAt(g.want[key], now); err != nil || shown(got) != want {
			g.t.Fatalf("seed %d: %s is %q in the cluster, not %q, %v", seed, key, shown(got), want, err)
		}
	}
	if _, err := member.Put(ctx, []byte(keys[0]), []byte("later"), client.WriteOptions{}); err != nil {
		g.t.Fatal(err)
	}
	v, err := member.Get(ctx, []byte(keys[0]), client.ReadOptions{})
	if err != nil || len(v.All) != 1 || string(v.All[0]) != "later" {
		g.t.Errorf("a write replaces what was copied: %q, %v", v.All, err)
	}
}

// TestConversionOfAnIdleNode: it has more data than a memtable, and makes the next one itself.
func TestConversionOfAnIdleNode(t *testing.T) {
	g := &converter{t: t, rng: rand.New(rand.NewPCG(1, 9)), disk: vfs.NewMem(), want: map[string]string{}}
	g.open()
	defer func() { _ = g.db.Close() }()
	for range 4000 {
		g.write()
	}
	if err := g.node.Store().StartConversion(t.Context(), "n1", nil); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	if isCopied, err := g.node.Store().Convert(ctx); err != nil || !isCopied {
		t.Fatal(isCopied, err)
	}
	g.check()
}

// TestExpiredLockHindersNoConversion: its bytes are still there, and so is its copy. The node took the
// bucket for empty, bootstrapped a cluster where that is linearizable, and did not start on its own data.
func TestExpiredLockHindersNoConversion(t *testing.T) {
	g := &converter{t: t, disk: vfs.NewMem()}
	g.open()
	defer func() { _ = g.db.Close() }()
	lock := standalone.ExpiringWrite{Write: wire.Write{Key: []byte(ring.Atomic + "/lock"), Value: []byte("me")},
		Expires: 1}
	err := g.node.Store().WriteAll(t.Context(), []standalone.ExpiringWrite{lock}, lsm.Sync)
	if err == nil {
		err = g.node.Store().StartConversion(t.Context(), "n1", nil)
	}
	if err != nil {
		t.Fatal(err)
	}
	g.becomeMember()
}

// TestPairsThatNoClusterKeeps are named before anything is changed, and refused during a conversion.
func TestPairsThatNoClusterKeeps(t *testing.T) {
	g := &converter{t: t, disk: vfs.NewMem()}
	g.open()
	defer func() { _ = g.db.Close() }()
	put := func(key string, bytes int) error {
		r := wire.Request{Kind: wire.KindPut, Key: []byte(key), Value: make([]byte, bytes)}
		resp, _ := g.node.Call(t.Context(), r.AppendTo(nil), nil)
		_, err := wire.DecodeResponse(resp)
		return err
	}
	long := strings.Repeat("k", lsm.MaxKeyBytes)
	if err := errors.Join(put("large", lsm.MaxValueBytes), put(long, 1), put("small", 1)); err != nil {
		t.Fatal(err)
	}
	large, ok := errors.AsType[*standalone.TooLargeError](g.node.Store().StartConversion(t.Context(), "n1", nil))
	if !ok || large.Pairs != 2 || string(large.Keys[0]) != long || string(large.Keys[1]) != "large" {
		t.Fatalf("told: %v", large)
	}
	if err := errors.Join(put("large", lsm.MaxValueBytes), put("large", 1), put(long, 1)); err != nil {
		t.Fatalf("a node that is not converting takes them: %v", err)
	}
	if err := g.node.Store().Apply(deleteOf(long), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	if err := g.node.Store().StartConversion(t.Context(), "n1", nil); err != nil {
		t.Fatal(err)
	}
	_, isKey := errors.AsType[*lsm.KeySizeError](put(long, 1))
	_, isValue := errors.AsType[*lsm.ValueSizeError](put("large", lsm.MaxValueBytes))
	if !isKey || !isValue {
		t.Errorf("a converting node takes pairs that it could not keep")
	}
}

func deleteOf(key string) *lsm.Batch {
	var b lsm.Batch
	b.Delete([]byte(key))
	return &b
}

// TestConversionNeedsFreeSpace: the pass begins only if the disk has space for the copies, stops before
// that is full, and can then be given up: the node is as before.
func TestConversionNeedsFreeSpace(t *testing.T) {
	g := &converter{t: t, rng: rand.New(rand.NewPCG(2, 9)), disk: vfs.NewMem(), want: map[string]string{}}
	g.open()
	defer func() { _ = g.db.Close() }()
	free := int64(standalone.SpareDiskBytes)
	g.node = New(g.db, Options{Free: func() (int64, error) { return free, nil }})
	for range 900 {
		g.write()
	}
	client := client.NewClient(&testnode.Direct{Node: g.node}, testnode.ErrLost)
	for _, onlyPlan := range []bool{true, false} {
		_, err := client.Convert(t.Context(), "n1", onlyPlan)
		_, isRefused := errors.AsType[*ring.ChangeError](err)
		if !isRefused || !strings.Contains(err.Error(), "MB of free disk space; only 250 MB") {
			t.Fatalf("a disk without space: %v", err)
		}
	}
	if err := client.AbortConversion(t.Context(), false); err == nil {
		t.Fatal("a node that is not converting was told to stop that")
	}
	free *= 2
	if _, err := client.Convert(t.Context(), "n1", false); err != nil {
		t.Fatal(err)
	}
	if _, err := g.node.Store().ConvertPage(t.Context()); err != nil {
		t.Fatal(err)
	}
	free = standalone.SpareDiskBytes - 1
	if _, isFull := errors.AsType[*standalone.SpaceError](g.node.Convert(t.Context())); !isFull {
		t.Fatal("the pass fills the disk")
	}
	if got, err := client.Convert(t.Context(), "n1", true); err != nil || !got.IsConverting || got.Waits == "" {
		t.Fatalf("told: %+v, %v", got, err)
	}
	if err := client.AbortConversion(t.Context(), false); err != nil {
		t.Fatal(err)
	}
	if err := client.Put(t.Context(), []byte("large"), make([]byte, lsm.MaxValueBytes), lsm.NoSync); err != nil {
		t.Fatalf("a standalone node takes what it took before: %v", err)
	}
	g.want["large"] = string(make([]byte, lsm.MaxValueBytes))
	if isCopied, err := g.node.Store().Convert(t.Context()); isCopied || err != nil {
		t.Fatal(isCopied, err)
	}
	if g.check(); len(g.copies()) != 0 {
		t.Error("copies are left")
	}
	if _, err := g.db.Get(standalone.ConversionKey); !errors.Is(err, lsm.ErrNotFound) {
		t.Error("the database still records a conversion")
	}
}

// TestUnreadableConversionIsLeftAsItIs: a record that a later version has written says which copies
// there are. The caller that started or stopped the pass wrote another one over it.
func TestUnreadableConversionIsLeftAsItIs(t *testing.T) {
	g := &converter{t: t, rng: rand.New(rand.NewPCG(2, 9)), disk: vfs.NewMem(), want: map[string]string{}}
	g.open()
	defer func() { _ = g.db.Close() }()
	record := []byte("\x02n1\x09\x01k")
	if err := g.db.Put(standalone.ConversionKey, record, lsm.Sync); err != nil {
		t.Fatal(err)
	}
	pairs := standalone.Open(g.db, standalone.Options{})
	if pairs.StartConversion(t.Context(), "n1", nil) == nil || pairs.AbortConversion(nil) == nil {
		t.Error("a pass whose record cannot be read is told to start or to stop")
	}
	if now, err := g.db.Get(standalone.ConversionKey); err != nil || !bytes.Equal(now, record) {
		t.Errorf("the record is %q, %v", now, err)
	}
}

// A salvage without the manifest knows of no deleted range, so the pairs from before are back. The
// database was then taken for that of a standalone node, whose users would have seen its records.
func TestConvertedNodeIsRecognizedAfterASalvage(t *testing.T) {
	g := &converter{t: t, disk: vfs.NewMem()}
	g.open()
	defer g.db.Close()
	pairs := []client.Pair{{Key: []byte("k"), Value: []byte("v")}}
	if err := errors.Join(g.node.PutAll(t.Context(), pairs, client.WriteOptions{}),
		g.node.Store().StartConversion(t.Context(), "n1", nil)); err != nil {
		t.Fatal(err)
	}
	g.becomeMember()
	found, err := lsm.Open("/found", lsm.Options{FS: g.disk})
	if err != nil {
		t.Fatal(err)
	}
	defer found.Close()
	it := g.db.NewIter(lsm.IterOptions{})
	for key, value := range it.All() {
		err = errors.Join(err, found.Put(key, value, lsm.NoSync))
	}
	err = errors.Join(err, it.Close(), found.Delete(standalone.ConversionKey, lsm.NoSync),
		found.Delete(replica.RoundKey, lsm.NoSync))
	if err = errors.Join(err, RecognizeObjects(found)); err != nil {
		t.Fatal(err)
	}
	if _, owned := errors.AsType[*ring.OwnedError](CheckUnowned(found)); !owned ||
		standalone.HasOnlyClusterRecords(found) {
		t.Fatalf("it is that of a node of a cluster: %t", owned)
	}
	if err := standalone.DropConverted(t.Context(), found); err != nil || !standalone.HasOnlyClusterRecords(found) {
		t.Errorf("the pairs from before stay: %v", err)
	}
}
