package version

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"
)

// Clients chain the contexts of their writes through replicas that lag at random. The model tracks
// the set of values that each client has read or written. With canFetch, a replica that the context
// is ahead of merges the others first. Without it, markers replace what the clock cannot cover.
func TestChainedContextsCoverExactlyWhatTheClientHasSeen(t *testing.T) {
	type client struct {
		context []byte
		knows   []string
	}
	for seed := range uint64(400) {
		r := rand.New(rand.NewPCG(seed, 1))
		canFetch := seed%2 == 0
		var replicas [3]Object
		var clients [3]client
		var live []string
		stamp := Stamp(0)
		all := func() Object {
			return Merge(Merge(replicas[0], replicas[1], KeepSiblings), replicas[2], KeepSiblings)
		}
		valuesOf := func(o Object) (values []string) {
			for _, s := range o.Values() {
				values = append(values, string(s.Value))
			}
			slices.Sort(values)
			return values
		}
		write := func(c *client, at int, isDelete bool) {
			context, _, err := ParseContext(c.context, 1, nil)
			if err != nil {
				t.Fatal(err)
			}
			if canFetch && context.IsAheadOf(replicas[at]) {
				replicas[at] = all()
			}
			stamp++
			s := Sibling{Dot: Dot{MakeActor(uint32(at), 1), uint64(stamp)}, Stamp: stamp, Tombstone: isDelete}
			live = slices.DeleteFunc(live, func(v string) bool { return slices.Contains(c.knows, v) })
			if !isDelete {
				s.Value = fmt.Appendf(nil, "%04d", stamp)
				live = append(live, string(s.Value))
				c.knows = append(c.knows, string(s.Value))
			}
			base := replicas[at].Without(context)
			replicas[at] = base.Update(context.Markers(base, stamp), s, KeepSiblings)
			next := context.After(replicas[at], s.Dot)
			c.context = next.AppendTo(nil, stamp, 1, nil)
			next.Clock = next.Clock.Writes() // markers are not encoded
			if decoded, _, err := ParseContext(c.context, 1, nil); err != nil || !reflect.DeepEqual(decoded, next) {
				t.Fatalf("seed %d: %v decodes as %v, %v", seed, next, decoded, err)
			}
			if canFetch && (len(c.context) > 100 || len(replicas[at].Siblings) > 12) {
				t.Fatalf("seed %d: the context %v or the object %v has grown", seed, next, replicas[at])
			}
		}

		for i := range clients {
			clients[i].context = EncodeContext(nil, 0, 1, nil)
		}
		for range 300 {
			c, at := &clients[r.IntN(len(clients))], r.IntN(len(replicas))
			switch n := r.IntN(20); {
			case n < 6:
				replicas[at] = Merge(replicas[at], replicas[r.IntN(len(replicas))], KeepSiblings)
			case n == 6 && canFetch:
				c.context, c.knows = EncodeContext(all().Clock, stamp, 1, nil), valuesOf(all())
			default:
				write(c, at, n < 10)
			}
			got := valuesOf(all())
			isLost := slices.ContainsFunc(live, func(v string) bool { return !slices.Contains(got, v) })
			if isLost || len(got) != len(live) {
				t.Fatalf("seed %d: the key has %q, want %q", seed, got, live)
			}
		}

		replicas[0] = all()
		for i := range clients {
			write(&clients[i], 0, false)
		}
		if got := valuesOf(all()); !slices.Equal(got, live) {
			t.Fatalf("seed %d: the key ends with %q, want %q", seed, got, live)
		}
	}
}

func TestEmptyContextIsRefused(t *testing.T) {
	_, _, ofCluster := ParseContext([]byte{}, 1, nil)
	_, ofStandalone := DecodeSeen([]byte{}, nil)
	if ofCluster != errEmptyContext || ofStandalone != errEmptyContext {
		t.Error(ofCluster, ofStandalone)
	}
}

// The target adds the checksum, which a fuzzer would never find.
func FuzzContextWithUnreadSiblings(f *testing.F) {
	valid := Context{Clock{{1, 7}, {2, 3}}, []Dot{{1, 5}, {2, 3}}}.AppendTo(nil, 9, 1, nil)
	f.Add(valid[1 : len(valid)-8])
	f.Fuzz(func(t *testing.T, body []byte) {
		b := append([]byte{unreadFormat}, body...)
		sum := contextSum(b, 1, nil)
		for i := range 8 {
			b = append(b, byte(sum>>(8*i)))
		}
		unverified := StampOf(b)
		c, stamp, err := ParseContext(b, 1, nil)
		if err != nil {
			return
		}
		if unverified != stamp {
			t.Errorf("%x has the timestamp %d, not %d", b, stamp, unverified)
		}
		c.After(Object{}.Without(c), Dot{}).AppendTo(nil, stamp, 1, nil)
		if len(c.Clock.Writes()) == len(c.Clock) && !bytes.Equal(c.AppendTo(nil, stamp, 1, nil), b) {
			t.Errorf("%x is accepted, and encoded otherwise", b)
		}
	})
}

// The coordinator has missed the extension of another client's value, and has purged that value.
func TestContextOfAWriteCoversNoPurgedValue(t *testing.T) {
	value := Sibling{Dot: Dot{1, 1}, Stamp: 1, Value: []byte("theirs"), Expires: 10}
	theirs := Object{}.Update(nil, value, KeepSiblings)
	extended, _ := theirs.ChangeExpiry(ExpiryChange{Seen: theirs.Clock, Now: 5, Dot: Dot{1, 2}, Stamp: 2})
	written := theirs.Emptied(20).Update(nil, Sibling{Dot: Dot{2, 1}, Stamp: 3, Value: []byte("mine")}, KeepSiblings)

	left := Merge(written, extended, KeepSiblings).Without(Context{}.After(written, Dot{2, 1})).Values()
	if len(left) != 1 || string(left[0].Value) != "theirs" {
		t.Errorf("the next write leaves %+v", left)
	}
}
