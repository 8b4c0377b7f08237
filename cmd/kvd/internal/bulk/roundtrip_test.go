package bulk

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm"
	"kvd/replication"
)

func TestNotAPath(t *testing.T) {
	for _, key := range []string{"a", "a/b.txt", "a b", ".hidden", "…", "\xff"} {
		if reason := notAPath(key); reason != "" {
			t.Errorf("%q: %s", key, reason)
		}
	}
	for _, key := range []string{"", ".", "..", "/a", "a/", "a//b", "a/../b", "./a", "a\x00b",
		"a/..", strings.Repeat("x", 256)} {
		if notAPath(key) == "" {
			t.Errorf("%q is taken for a path", key)
		}
	}
}

func TestPairJSONRoundTrip(t *testing.T) {
	for _, c := range [][2]string{
		{"k", "v"}, {"k", ""}, {"\xff", "\x00\xfe"}, {"<&>", "\u2028\ufffd"}, {"a\nb", "\"\\"},
	} {
		var out bytes.Buffer
		s := newLineSink(&out, new(Report))
		if err := errors.Join(s.write([]byte(c[0]), []byte(c[1]), time.Time{}), s.finish(true)); err != nil {
			t.Fatal(err)
		}
		key, value, _, err := jsonform.ParsePair(bytes.TrimSpace(out.Bytes()))
		if err != nil || string(key) != c[0] || string(value) != c[1] {
			t.Errorf("%q goes out as %s and comes in as %q %q, %v", c, out.Bytes(), key, value, err)
		}
	}
}

// stubborn is a store that fails its writes after some, or loses them.
type stubborn struct {
	mu sync.Mutex
	Offline
	writes, failAt int
	lose           bool
}

func (s *stubborn) Apply(ctx context.Context, b *lsm.Batch, d lsm.Durability) error {
	s.mu.Lock()
	s.writes++
	fail := s.failAt > 0 && s.writes >= s.failAt
	s.mu.Unlock()
	if fail {
		return errors.New("no more")
	}
	if s.lose {
		return nil
	}
	return s.Offline.Apply(ctx, b, d)
}

// The verification of an import detects a store that mishandles writes.
func TestImportDetectsFaultyStore(t *testing.T) {
	env := &cli.Env{Stderr: new(bytes.Buffer), Stdout: new(bytes.Buffer)}
	for name, c := range map[string]struct {
		store *stubborn
		want  string
	}{
		"fails": {&stubborn{failAt: 3}, "no more"},
		"loses": {&stubborn{lose: true}, "verify k"},
	} {
		db, err := lsm.Open(t.TempDir(), lsm.Options{MemtableBytes: 1 << 20})
		if err != nil {
			t.Fatal(err)
		}
		c.store.Offline = Offline{db, replication.PairsOf(db)}
		show := env.StartProgress("import", -1)
		im := Importer{Store: c.store, Report: new(Report), Progress: show,
			Options: ImportOptions{Verify: true},
			Load:    func(it formats.Pair) ([]byte, error) { return it.Value, nil }}
		err = im.Run(t.Context(), func(_ context.Context, emit func(formats.Pair) error,
			_ *Report) error {
			for i := range 10_000 {
				it := formats.Pair{Key: []byte("k" + display.Count(int64(i))), Value: make([]byte, 100)}
				if err := emit(it); err != nil {
					return err
				}
			}
			return nil
		})
		show.Stop()
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %q", name, err, c.want)
		}
		if err := db.Close(); err != nil {
			t.Error(err)
		}
	}
}

// Any record that ParsePair accepts has the same bytes for encoding/json, and survives an export.
func FuzzParsePair(f *testing.F) {
	f.Add([]byte(`{"key":"k","value":"v"}`))
	f.Add([]byte(`{"key_b64":"/w==","value_b64":""}`))
	f.Add([]byte(`{"key":"k","key_b64":"","value":"v"}`))
	f.Add([]byte(`{"value":null,"value_b64":"","KEY":"a\"b\ud83d\ude00"}`))
	f.Add([]byte(`{"key":"k","value":{"a":[1,"}"]}}`))
	f.Fuzz(func(t *testing.T, line []byte) {
		key, value, _, err := jsonform.ParsePair(line)
		if err != nil {
			return
		}
		var same jsonform.PairJSON
		if err := json.Unmarshal(line, &same); err != nil {
			t.Fatalf("%s: %q and %q, but %v", line, key, value, err)
		}
		if same.Key != nil && *same.Key != string(key) || same.Value != nil && *same.Value != string(value) ||
			!bytes.HasSuffix(key, same.KeyBase64) || !bytes.HasSuffix(value, same.ValueBase64) {
			t.Fatalf("%s: %q and %q, want %v", line, key, value, same)
		}
		var out bytes.Buffer
		s := newLineSink(&out, new(Report))
		if err := errors.Join(s.write(key, value, time.Time{}), s.finish(true)); err != nil {
			t.Fatal(err)
		}
		k, v, _, err := jsonform.ParsePair(bytes.TrimSpace(out.Bytes()))
		if err != nil || !bytes.Equal(k, key) || !bytes.Equal(v, value) {
			t.Fatalf("%q %q comes back as %q %q, %v", key, value, k, v, err)
		}
	})
}
