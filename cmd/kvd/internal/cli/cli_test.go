package cli

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"kvd/replication/wire"
)

func TestByteSize(t *testing.T) {
	for text, want := range map[string]int64{
		"0": 0, "65536": 65536, "64KiB": 64 << 10, "64MiB": 64 << 20, "2GiB": 2 << 30,
		"1TiB": 1 << 40, "5MB": 5e6, "7B": 7, "3kB": 3000,
		"3KB": 3000, "+2 GB": 2e9, "4TB": 4e12, "2048TiB": 1 << 51, "9223372036854775807": 1<<63 - 1,
	} {
		var s ByteSize
		if err := s.Set(text); err != nil || int64(s) != want {
			t.Errorf("%q is %d, %v; want %d", text, s, err, want)
		}
		var again ByteSize
		if err := again.Set(s.String()); err != nil || again != s {
			t.Errorf("%q prints as %q, which is %d", text, s.String(), again)
		}
	}
	for _, text := range []string{"", "MiB", "-1", "1.5GiB", "64 QiB", "9999999TiB", "1k", "1Mi", "1,5GiB"} {
		var s ByteSize
		if err := s.Set(text); err == nil {
			t.Errorf("%q is %d, want an error", text, s)
		}
	}
}

func TestDidYouMean(t *testing.T) {
	known := []string{"cache", "listen", "memtable"}
	for name, want := range map[string]string{
		"memtabel": `; did you mean "memtable"?`, "Listen": `; did you mean "listen"?`,
		"wholly-else": "; valid keys: cache, listen, memtable",
	} {
		if got := didYouMean(name, known); got != want {
			t.Errorf("%s%s, want %s", name, got, want)
		}
	}
	if d := editDistance("kitten", "sitting"); d != 3 {
		t.Errorf("kitten and sitting differ by %d", d)
	}
}

// No configuration file makes the parser panic. An accepted file has only known keys, and its
// values survive being written and parsed again.
func FuzzConfig(f *testing.F) {
	for _, text := range []string{
		"", "data = \"x\"\n", "memtable = 64\nadmin = \"off\"", "cache = 1.5e300", "datta = 1",
		"data = [1]", "[data]\nx = 1", "data = 1\ndata = 2", "insecure-any-client = true",
		"data = \"\"\"\na\\tb\"\"\"", "listen = 2026-01-01", "\x00", "data", "= 1", "\"da ta\" = 1",
	} {
		f.Add(text)
	}
	known := []string{"admin", "cache", "data", "insecure-any-client", "listen", "memtable"}
	f.Fuzz(func(t *testing.T, text string) {
		values, err := parseConfig("file", text, known)
		if err != nil {
			if !strings.HasPrefix(err.Error(), "config file file: ") {
				t.Fatalf("the error does not say where: %v", err)
			}
			return
		}
		var again strings.Builder
		for key, value := range values {
			if !slices.Contains(known, key) {
				t.Fatalf("accepts the key %q", key)
			}
			fmt.Fprintf(&again, "%q = %s\n", key, tomlString(value))
		}
		back, err := parseConfig("file", again.String(), known)
		if err != nil || !maps.Equal(values, back) {
			t.Fatalf("%q gives %v; written down again %v, %v", text, values, back, err)
		}
	})
}

// tomlString writes a TOML basic string: every control character as an escape.
func tomlString(s string) string {
	var b strings.Builder
	b.WriteByte('"')
	for _, r := range s {
		switch {
		case r == '"' || r == '\\':
			b.WriteByte('\\')
			b.WriteRune(r)
		case r < 0x20 || r == 0x7f:
			fmt.Fprintf(&b, "\\u%04X", r)
		default:
			b.WriteRune(r)
		}
	}
	b.WriteByte('"')
	return b.String()
}

// Servers of different versions send the same error with and without a package prefix.
func TestServerErrorsGetHintsAndLosePackagePrefixes(t *testing.T) {
	for text, hint := range map[string]string{
		"context: belongs to another key": "--context must be the context",
		"consistency 5 of 3 replicas":     "cannot exceed the number of replicas",
	} {
		for _, prefix := range []string{"", "replication: "} {
			var stderr bytes.Buffer
			env := &Env{Stderr: &stderr}
			code := env.ReportError(nil, &wire.RemoteError{Text: prefix + text, Sentinel: wire.ErrBadRequest})
			got := stderr.String()
			if code != exitUsage || !strings.Contains(got, text) || !strings.Contains(got, hint) ||
				strings.Contains(got, "replication: ") {
				t.Errorf("%q: exit code %d, stderr %q", prefix+text, code, got)
			}
		}
	}
	if got := errorText(&NotFoundError{[]byte("replication: lag")}); got != "not found: replication: lag" {
		t.Errorf("a key was changed: %q", got)
	}
}
