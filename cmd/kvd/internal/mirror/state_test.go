package mirror

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/replication/client"
)

func TestCompare(t *testing.T) {
	// read parses siblings, newest first. a@7 expires at second 7, and "-" is the empty value.
	read := func(text string) (v client.Values) {
		v.ReadAt = time.Unix(5, 0)
		for field := range strings.FieldsSeq(text) {
			data, second, expires := strings.Cut(field, "@")
			v.All = append(v.All, []byte(strings.Trim(data, "-")))
			v.Expires = append(v.Expires, time.Time{})
			if expires {
				v.Expires[len(v.All)-1] = time.Unix(int64(second[0]-'0'), 0)
			}
		}
		return v
	}
	const equal = "equal"
	for _, c := range []struct{ source, target, writes string }{
		{"", "", equal},
		{"a", "a", equal},
		{"a", "", "a"},
		{"a", "b", "a"},
		{"", "a", ""},
		{"-", "", "-"},
		{"", "-", ""},
		{"-", "-", equal},
		{"b a", "a b", equal},
		{"c b a", "a", "a b c"},
		{"a", "b a", "a"},
		{"ab c", "a bc", "c ab"},
		{"a@7", "a@7", equal},
		{"a@7", "a", "a@7"},
		{"a", "a@7", "a"},
		{"a@7", "a@8", "a@7"},
		{"a@7 b@8", "a@8 b@7", "b@8 a@7"},
		{"a@5", "", equal},
		{"a@4", "b", ""},
		{"a@4 b", "b", equal},
	} {
		want, isEqual := compare(read(c.source), targetStateOf(read(c.target)))
		var writes []string
		for _, v := range want {
			text := string(v.data)
			if text == "" {
				text = "-"
			}
			if !v.expires.IsZero() {
				text += fmt.Sprint("@", v.expires.Unix())
			}
			writes = append(writes, text)
		}
		if isEqual {
			writes = []string{equal}
		}
		if got := strings.Join(writes, " "); got != c.writes {
			t.Errorf("source %q, target %q: %q, want %q", c.source, c.target, got, c.writes)
		}
	}
}

func TestCacheIsBounded(t *testing.T) {
	var c sourceCache
	key := func(i int) []byte { return fmt.Appendf(nil, "%060000d", i) }
	const generation = cacheBytes / 60000
	for i := range 3 * generation {
		c.set(key(i), 1)
	}
	recent := key(2*generation - 1)
	if c.matches(key(0), 1) || !c.matches(recent, 1) {
		t.Error("the cache must have the recent keys only")
	}
	if c.set(recent, 2); c.matches(recent, 1) {
		t.Error("an old generation overrides the new one")
	}
	if c.forget(recent); c.matches(recent, 1) || c.matches(recent, 2) || c.matches(recent, 0) {
		t.Error("a forgotten key matches")
	}
}

func FuzzDecodeRecord(f *testing.F) {
	f.Add([]byte(`{"format":1,"name":"dr","prefix":"YS8=","complete_at":"2026-01-01T00:00:00Z"}`))
	f.Add([]byte(`null`))
	f.Fuzz(func(t *testing.T, data []byte) {
		r, err := decodeRecord([]byte(recordPrefix+"dr"), data)
		if err != nil {
			return
		}
		if r.Name != "dr" || len(r.Prefix) == 0 || r.isPromoted() {
			t.Fatalf("accepted %+v", r)
		}
		_ = statusOf(r, time.Now()).summary()
		if again, err := json.Marshal(r); err == nil {
			if _, err := decodeRecord(r.key(), again); err != nil {
				t.Fatal(err)
			}
		}
	})
}
