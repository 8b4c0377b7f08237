package bulk

import (
	"bytes"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/cmd/kvprove/testform"
	"kvd/netquic"
	"kvd/replication/localtxn"
	"kvd/replication/ring"
	"kvd/replication/server"
)

// hashStore runs import and export on a node or a data directory.
type hashStore struct {
	t     *testing.T
	flags []string
}

func eachHashStore(t *testing.T, test func(t *testing.T, s hashStore)) {
	for _, kind := range []string{"directory", "standalone", "cluster"} {
		t.Run(kind, func(t *testing.T) {
			if kind == "directory" {
				test(t, hashStore{t, []string{"--data", t.TempDir()}})
				return
			}
			if testing.Short() {
				t.Skip("starts a node")
			}
			c := server.Config{Dir: t.TempDir(), Listen: "127.0.0.1:0", Logger: slog.New(slog.DiscardHandler)}
			flags := []string{"--known-nodes", filepath.Join(t.TempDir(), "known"), "--timeout", "1m"}
			if kind == "cluster" {
				c.ID, c.TLSDir = "n1", t.TempDir()
				if _, err := netquic.CreateAuthority(c.TLSDir); err != nil {
					t.Fatal(err)
				}
			}
			s, err := server.Open(t.Context(), c)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			go func() { _ = s.Run(t.Context()) }() // the commands fail if it does
			test(t, hashStore{t, append(flags, "--addr", s.Addr())})
		})
	}
}

func (s hashStore) run(wantCode int, command func(*cli.Env) *cobra.Command, stdin string, args ...string) (
	stdout, stderr string) {
	s.t.Helper()
	var out, errOut strings.Builder
	env := cli.NewEnv(&out, &errOut)
	env.Stdin = strings.NewReader(stdin)
	cmd := command(env)
	cmd.SetOut(io.Discard)
	cmd.SetErr(io.Discard)
	cmd.SetArgs(append(args, s.flags...))
	if code := env.ReportError(cmd, cmd.ExecuteContext(s.t.Context())); code != wantCode {
		s.t.Fatalf("%v: exit code %d, want %d\n%s", args, code, wantCode, errOut.String())
	}
	return out.String(), errOut.String()
}

// exported returns the hashes of an export that has only single values.
func (s hashStore) exported() (hashes map[string]map[string]string, ends map[string]time.Time) {
	hashes, ends = map[string]map[string]string{}, map[string]time.Time{}
	out, _ := s.run(0, ExportCommand, "", "--jsonl", "-")
	for line := range strings.Lines(out) {
		key, value, end, err := jsonform.ParsePair([]byte(strings.TrimSpace(line)))
		if err != nil {
			s.t.Fatal(err)
		}
		fields, _ := hashpages.FieldsOf(value)
		hashes[string(key)], ends[string(key)] = fieldMap(fields), end
	}
	return hashes, ends
}

func fieldMap(fields []hashpages.Field) map[string]string {
	m := map[string]string{}
	for _, f := range fields {
		m[string(f.Name)] = string(f.Value)
	}
	return m
}

func testFields(n, valueBytes int) (fields []hashpages.Field) {
	for i := range n {
		fields = append(fields, hashpages.Field{Name: fmt.Append(nil, i), Value: bytes.Repeat([]byte{'v'}, valueBytes)})
	}
	return fields
}

func lineOf(t *testing.T, key, value []byte, end time.Time) string {
	var out strings.Builder
	s := newLineSink(&out, new(Report))
	if s.write(key, value, end) != nil || s.finish(true) != nil {
		t.Fatal("cannot encode the pair")
	}
	return out.String()
}

func hashLines(t *testing.T, key string, fields []hashpages.Field, end time.Time) (lines []string) {
	_ = hashpages.Pairs(hashpages.HashKind, []byte(key), fields, func(k, value []byte) error {
		if string(k) == key {
			lines = append(lines, lineOf(t, k, value, end))
		} else {
			lines = append(lines, lineOf(t, k, value, time.Time{}))
		}
		return nil
	})
	return lines
}

func TestImportAndExportKeepLargeHashesWhole(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		fields, long, end := testFields(200, 100), testFields(3, 100<<10), time.UnixMilli(4e12)
		reversed := hashLines(t, "reversed", fields, time.Time{})
		slices.Reverse(reversed)
		single, _ := hashpages.Single(hashpages.HashKind, long, 1<<20)
		input := slices.Concat(hashLines(t, "expiring", fields, end), reversed,
			slices.Delete(hashLines(t, "incomplete", fields, time.Time{}), 2, 3),
			hashLines(t, "rootless", fields, time.Time{})[:3],
			hashLines(t, "replaced", fields, time.Time{}), hashLines(t, "replaced", fields[:1], time.Time{}),
			[]string{lineOf(t, []byte("single"), single, time.Time{})})
		_, notes := s.run(cli.ExitFailed, ImportCommand, strings.Join(input, ""), "--jsonl", "-", "--prefix", "atomic/")
		if !strings.Contains(notes, "incomplete: "+errIncompleteHash.Error()) {
			t.Errorf("the import reports %q", notes)
		}
		// This bucket is not linearizable, so the hash becomes a single value.
		s.run(0, ImportCommand, strings.Join(hashLines(t, "other/h", fields, time.Time{}), ""), "--jsonl", "-")

		want := map[string]map[string]string{"atomic/expiring": fieldMap(fields), "atomic/reversed": fieldMap(fields),
			"atomic/replaced": fieldMap(fields[:1]), "atomic/single": fieldMap(long), "other/h": fieldMap(fields)}
		got, ends := s.exported()
		if !maps.EqualFunc(got, want, maps.Equal) || !ends["atomic/expiring"].Equal(end) {
			t.Errorf("the export has %q, with expiry times %v", slices.Sorted(maps.Keys(got)), ends)
		}
		dir := t.TempDir()
		s.run(0, ExportCommand, "", "--dir", dir, "--prefix", "atomic/rev")
		file, err := os.ReadFile(filepath.Join(dir, "atomic", "reversed"))
		if inFile, _ := hashpages.FieldsOf(file); !maps.Equal(fieldMap(inFile), fieldMap(fields)) {
			t.Errorf("the file has %d fields, %v", len(inFile), err)
		}
	})
}

func TestImportStoresPagesInASecondLinearizableBucket(t *testing.T) {
	testform.Slow(t)
	dir := t.TempDir()
	const aboveValueLimit = 100
	importInto := func(s hashStore, bucket string, wantCode int) {
		lines := hashLines(t, "h", testFields(aboveValueLimit, 100<<10), time.Time{})
		s.run(wantCode, ImportCommand, strings.Join(lines, ""), "--jsonl", "-", "--prefix", bucket+"/")
	}
	func() {
		s, err := server.Open(t.Context(), server.Config{Dir: dir, Listen: "127.0.0.1:0",
			Logger: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}
		defer s.Close()
		go func() { _ = s.Run(t.Context()) }() // the commands fail if it does
		for _, bucket := range []string{"online", "offline"} {
			change := ring.Change{Do: ring.Bucket, Bucket: bucket, Rule: "linearizable"}
			if _, err := s.Client().MembersOrSelf(t.Context(), &change, false); err != nil {
				t.Fatal(err)
			}
		}
		node := hashStore{t, []string{"--known-nodes", filepath.Join(t.TempDir(), "known"), "--timeout", "1m",
			"--addr", s.Addr()}}
		importInto(node, "online", 0)
		importInto(node, "lww", cli.ExitFailed)
	}()
	directory := hashStore{t, []string{"--data", dir}}
	importInto(directory, "offline", 0)
	importInto(directory, "lww", cli.ExitFailed)
}

func TestImportAndExportKeepTheTypeOfALargeSet(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		members := testFields(20_000, 0)
		single, _ := hashpages.Single(hashpages.SetKind, members, 1<<20)
		s.run(0, ImportCommand, lineOf(t, []byte("atomic/s"), single, time.Time{}), "--jsonl", "-")
		out, _ := s.run(0, ExportCommand, "", "--jsonl", "-")
		_, value, _, err := jsonform.ParsePair([]byte(strings.TrimSpace(out)))
		got, _ := hashpages.FieldsOf(value)
		if err != nil || hashpages.KindOf(value) != hashpages.SetKind || !maps.Equal(fieldMap(got), fieldMap(members)) {
			t.Errorf("the export is %.100s, %v", out, err)
		}
	})
}

func TestImportAndExportKeepALargeSortedSet(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		members := make([]collection.Member, 3000)
		for i := range members {
			members[i] = collection.Member{Score: float64(i), Name: fmt.Appendf(nil, "%0800d", i)}
		}
		for _, n := range []int{500, 3000} { // one value, and more than a value of a cluster
			line := lineOf(t, []byte("atomic/z"), collection.EncodeInOrder(members[:n]), time.Time{})
			s.run(0, ImportCommand, line, "--jsonl", "-")
			if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != line {
				t.Errorf("the export of %d members is %.100s", n, out)
			}
		}
	})
}

func TestImportAndExportKeepTheOrderOfALargeList(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		elements := make([][]byte, 3000)
		for i := range elements {
			elements[i] = fmt.Appendf(nil, "%0*d", 500+i%7*100, i*i%1000)
		}
		line := lineOf(t, []byte("atomic/l"), collection.EncodeList(elements), time.Time{})
		s.run(0, ImportCommand, line, "--jsonl", "-")
		if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != line {
			t.Errorf("the export is %.100s", out)
		}
	})
}

func TestExportOfHashAboveTheValueLimit(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("copies 9 MiB")
	}
	s := hashStore{t, []string{"--data", t.TempDir()}}
	input := hashLines(t, "atomic/h", testFields(9, 1<<20), time.UnixMilli(4e12))
	s.run(0, ImportCommand, strings.Join(input, ""), "--jsonl", "-")
	out, _ := s.run(0, ExportCommand, "", "--jsonl", "-", "--prefix", "atomic/h")
	lines := slices.Collect(strings.Lines(out))
	_, root, end, err := jsonform.ParsePair([]byte(strings.TrimSpace(lines[len(lines)-1])))
	if len(lines) != len(input) || hashpages.StoredBytes(root) < 9<<20 || end.UnixMilli() != 4e12 {
		t.Errorf("%d lines, want %d; the last is %q, expires %v; %v", len(lines), len(input), root, end, err)
	}
}

// Only the parts of real hashes may be left out, even if the exported range omits their owner record.
func TestExportKeepsKeysThatResembleParts(t *testing.T) {
	stored, parts := map[string][]byte{}, []string(nil)
	_ = hashpages.Pairs(hashpages.HashKind, []byte("atomic/h"), testFields(100, 500), func(key, value []byte) error {
		if _, suffix, _ := hashpages.ParsePart(key); len(suffix) > 0 {
			parts = append(parts, string(key))
		}
		stored[string(key)] = bytes.Clone(value)
		return nil
	})
	exact := fmt.Sprintf("atomic/\x00kvd\x00{1}h%032x", 7)
	want := ""
	for _, key := range []string{exact, exact + "p0", exact + "-other", "a\x00kvd\x00{b"} {
		stored[key], parts = []byte("old"), append(parts, key)
		line := lineOf(t, []byte(key), stored[key], time.Time{})
		if key == exact+"p0" {
			line = strings.TrimSuffix(line, "}\n") + `,"raw":true}` + "\n"
		}
		want += line
	}
	fetch := func(keys [][]byte) (all []localtxn.Held, _ error) {
		for _, key := range keys {
			all = append(all, localtxn.Held{Value: stored[string(key)]})
			if stored[string(key)] != nil {
				all[len(all)-1].Version = 1
			}
		}
		return all, nil
	}
	var out strings.Builder
	s := hashSink{newLineSink(&out, new(Report)), fetch, new(Report), false, map[hashpages.ID]bool{}}
	for _, key := range append(parts, exact+"p1") { // the last one was deleted during the export
		if err := s.write([]byte(key), stored[key], time.Time{}); err != nil {
			t.Fatal(err)
		}
	}
	if err := s.finish(true); err != nil || out.String() != want {
		t.Errorf("%v; exported:\n%.1000s", err, &out)
	}
}
