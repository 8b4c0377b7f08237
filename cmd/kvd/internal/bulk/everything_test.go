package bulk

import (
	"bytes"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/fields"
	"kvd/replication/server"
)

// startWithBuckets starts a node that has a bucket of each kind.
func startWithBuckets(t *testing.T, isMember bool) (*server.Server, hashStore) {
	c := server.Config{Dir: t.TempDir(), Listen: "127.0.0.1:0", Logger: slog.New(slog.DiscardHandler)}
	if isMember {
		c.ID, c.TLSDir = "n1", t.TempDir()
		if _, err := netquic.CreateAuthority(c.TLSDir); err != nil {
			t.Fatal(err)
		}
	}
	s, err := server.Open(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	go func() { _ = s.Run(t.Context()) }() // the requests fail if it does
	s.Client().Timeout = time.Minute
	setBucket(t, s.Client(), "lww", "lww")
	setBucket(t, s.Client(), "strict", "linearizable")
	return s, hashStore{t, []string{"--known-nodes", filepath.Join(t.TempDir(), "known"), "--timeout", "1m",
		"--addr", s.Addr()}}
}

// filler writes random data of every kind with a client, and remembers the keys.
type filler struct {
	t    *testing.T
	r    *rand.Rand
	c    *client.ClusterClient
	keys [][]byte
}

func (f *filler) pick(choices ...string) string { return choices[f.r.IntN(len(choices))] }

// text returns up to n pieces that JSON, UTF-8 or kvd treat specially.
func (f *filler) text(n int) (b []byte) {
	for range f.r.IntN(n + 1) {
		b = append(b, f.pick("a", "7", " ", "/", "{", "}", `"`, `\`, "\n", "\r", "\x00", "\x7f", "\xff", "\xc3", "é",
			"\u2028", "\ufeff", "\ufffd", "😀", "<", "\x00kvd\x00")...)
	}
	return b
}

func (f *filler) newKey(buckets ...string) []byte {
	key := fmt.Appendf(nil, "%s%s%d", f.pick(buckets...), f.text(4), len(f.keys))
	f.keys = append(f.keys, key)
	return key
}

func (f *filler) expiry() (o client.WriteOptions) {
	if f.r.IntN(2) == 0 {
		o.Expires = time.UnixMilli(4e12 + f.r.Int64N(1e12))
	}
	return o
}

func (f *filler) check(_ any, err error) {
	f.t.Helper()
	if err != nil {
		f.t.Fatal(err)
	}
}

// value returns one value, which may have the header of any type and may only pretend to be one.
func (f *filler) value() []byte {
	switch f.r.IntN(6) {
	case 0:
		return frontend.Text(f.text(9), f.r.Uint32N(3)) // with memcached flags
	case 1:
		return append(frontend.HeadOf(f.pick("h", "u", "z", "l", "f", "s", "?")[0]), f.text(9)...)
	case 2:
		return slices.Concat(frontend.HeadOf(frontend.HashType), bytes.Repeat([]byte{0xff}, 10), f.text(80))
	case 3:
		return fields.AppendField(append(frontend.HeadOf(frontend.ListType), 1), f.text(9))
	}
	return f.text(9)
}

// addCollection writes a hash, a set or a sorted set, and pairs that resemble its root and parts.
func (f *filler) addCollection(kind hashpages.Kind, n, nameBytes int) {
	var all []hashpages.Field
	var members []collection.Member
	for i := range n {
		field := hashpages.Field{Name: fmt.Appendf(f.text(3), "%0*d", nameBytes, i)}
		if kind == hashpages.HashKind {
			field.Value = f.text(30)
		}
		all = append(all, field)
		members = append(members, collection.Member{Name: field.Name, Score: f.r.NormFloat64()})
	}
	if kind == hashpages.SortedKind {
		all = hashpages.ScoreFields(members)
	}

	var parts []client.Pair
	root := f.newKey("atomic/", "strict/")
	f.check(nil, hashpages.Pairs(kind, root, all, func(key, value []byte) error {
		if !bytes.Equal(key, root) {
			parts = append(parts, client.Pair{Key: bytes.Clone(key), Value: bytes.Clone(value)})
			return nil
		}
		f.check(nil, f.c.PutAll(f.t.Context(), parts, client.WriteOptions{}, nil))
		f.check(f.c.Put(f.t.Context(), key, value, f.expiry()))
		f.check(f.c.Put(f.t.Context(), f.newKey("atomic/", "lww/"), value[:min(len(value), 1<<10)], f.expiry()))
		return nil
	}))

	for _, part := range parts[:min(len(parts), 2)] {
		key := append([]byte("copy/"), part.Key[bytes.IndexByte(part.Key, '/')+1:]...)
		copy(key[bytes.LastIndex(key, []byte("}h"))+2:], "ffffffffffffffff") // another ID
		f.keys = append(f.keys, key)
		f.check(f.c.Put(f.t.Context(), key, part.Value, f.expiry()))
	}
}

func (f *filler) fill() {
	ctx := f.t.Context()
	for range 100 {
		f.check(f.c.Put(ctx, f.newKey("", "plain/", "lww/", "atomic/", "strict/"), f.value(), f.expiry()))
	}
	for range 20 {
		key := f.newKey("plain/")
		before, err := f.c.Get(ctx, key, client.ReadOptions{})
		f.check(nil, err)
		for i := range 2 + f.r.IntN(3) {
			o := f.expiry()
			o.Context = before.Context
			f.check(f.c.Put(ctx, key, append(f.value(), make([]byte, i)...), o))
		}
		f.check(f.c.Add(ctx, f.newKey("atomic/", "strict/"), f.r.Int64()-f.r.Int64(), f.expiry()))
	}
	for kind := range hashpages.SortedKind + 1 {
		f.addCollection(kind, 1+f.r.IntN(5), 1)
		f.addCollection(kind, 2000+f.r.IntN(500), 30)
		f.addCollection(kind, 400+f.r.IntN(50), 4000) // the names are blobs
	}
	f.addCollection(hashpages.Kind(f.r.IntN(3)), 2400, 4000) // larger than any value
}

// describe returns what a client reads at a key, in a form that does not depend on the pages of a
// collection.
func describe(t *testing.T, c *client.ClusterClient, key []byte) string {
	v, err := c.Get(t.Context(), key, client.ReadOptions{})
	if err != nil {
		t.Fatal(err)
	}
	var lines []string
	for i, value := range v.All {
		all, isCollection := hashpages.FieldsOf(value)
		if hashpages.IsRoot(value) {
			all, _, err = hashpages.Read(fetchFrom(t.Context(), Remote{cli.Client{ClusterClient: c}}), key)
			isCollection = err == nil
		}
		if isCollection {
			slices.SortFunc(all, func(a, b hashpages.Field) int { return bytes.Compare(a.Name, b.Name) })
			value, _ = hashpages.Single(hashpages.KindOf(value), all, 1<<30)
		}
		lines = append(lines, fmt.Sprint(frontend.ExpiryOf(v, i).UnixMilli(), " ", string(value)))
	}
	return strings.Join(lines, "\n")
}

func TestExportAndImportRoundTripEverything(t *testing.T) {
	testform.Slow(t)
	first, from := startWithBuckets(t, false)
	f := filler{t: t, r: rand.New(rand.NewPCG(testform.Seed(t), 0)), c: first.Client()}
	f.fill()

	for _, isMember := range []bool{true, false} {
		next, to := startWithBuckets(t, isMember)
		lines, _ := from.run(0, ExportCommand, "", "--jsonl", "-")
		to.run(0, ImportCommand, lines, "--jsonl", "-")
		for _, key := range f.keys {
			got, want := describe(t, next.Client(), key), describe(t, first.Client(), key)
			if got != want || want == "" {
				t.Errorf("member %v: %q has %.200q, want %.200q", isMember, key, got, want)
			}
		}
		from = to
	}
}
