package bulk

import (
	"bytes"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/access"
	"kvd/replication/client"
)

// ExportCommand is the command for tests that export no backup.
func ExportCommand(env *cli.Env) *cobra.Command { return NewExportCommand(env, nil) }

// pausingWriter calls pause before its first write.
type pausingWriter struct {
	strings.Builder
	pause func()
}

func (w *pausingWriter) Write(p []byte) (int, error) {
	if w.Len() == 0 {
		w.pause()
	}
	return w.Builder.Write(p)
}

// exportWithPause exports app/ as the user app, after it has filled more pages than a scan prefetches.
func exportWithPause(t *testing.T, n protectedNode, pause func()) (code int, stdout, stderr string) {
	var filler []string
	for i := range 30 {
		filler = append(filler, lineOf(t, fmt.Append(nil, "app/m", i), make([]byte, 100<<10), time.Time{}))
	}
	if code, _, stderr := n.run(t, "app", ImportCommand, strings.Join(filler, ""), "--jsonl", "-"); code != 0 {
		t.Fatal(stderr)
	}
	out := &pausingWriter{pause: pause}
	code, _, stderr = n.run(t, "app", func(env *cli.Env) *cobra.Command {
		env.Stdout = out
		return ExportCommand(env)
	}, "", "--jsonl", "-", "--prefix", "app/")
	return code, out.String(), stderr
}

func TestExportOfStandaloneNodeIsOneSnapshot(t *testing.T) {
	testform.Slow(t)
	n := startProtected(t, false)
	setBucket(t, n.Client(), "app", "linearizable")
	write := func(value string, fields []hashpages.Field) {
		input := lineOf(t, []byte("app/a"), []byte(value), time.Time{}) +
			lineOf(t, []byte("app/z"), []byte(value), time.Time{}) +
			strings.Join(hashLines(t, "app/y", fields, time.Time{}), "")
		if code, _, stderr := n.run(t, "app", ImportCommand, input, "--jsonl", "-"); code != 0 {
			t.Error(stderr)
		}
	}
	write("old", testFields(3000, 100))
	code, out, stderr := exportWithPause(t, n, func() { write("new", testFields(4000, 100)) })
	if code != 0 || strings.Count(out, `"value":"old"`) != 2 {
		t.Fatalf("exit code %d and %d old values; %s", code, strings.Count(out, `"value":"old"`), stderr)
	}
	lines := strings.Split(out, "\n")
	hash, err := jsonform.ParseRecord([]byte(lines[len(lines)-3]))
	if fields, _ := hashpages.FieldsOf(hash.Value); len(fields) != 3000 {
		t.Errorf("%s has %d fields, %v", hash.Key, len(fields), err)
	}
}

func TestExportEndsWhenItsRightsAreRevoked(t *testing.T) {
	testform.Slow(t)
	n := startProtected(t, false)
	code, out, stderr := exportWithPause(t, n, func() {
		change := access.Change{Do: access.RevokeRights, Name: "app",
			Grants: []access.Grant{{Prefix: []byte("app/"), Rights: access.Read}}}
		if _, err := n.Client().Users().Change(t.Context(), change); err != nil {
			t.Error(err)
		}
	})
	if code == 0 || !strings.Contains(stderr, "no read access") || !strings.HasSuffix(out, jsonform.IncompleteLine) {
		t.Errorf("exit code %d, %s", code, stderr)
	}
}

func TestExportsReleaseTheirSnapshots(t *testing.T) {
	testform.Slow(t)
	n := startProtected(t, false)
	taken := filepath.Join(n.dir, "root")
	for range 70 { // more than one user may hold
		if code, _, stderr := n.run(t, "app", ExportCommand, "", "--jsonl", taken, "--prefix", "app/"); code == 0 ||
			!strings.Contains(stderr, "already exists") {
			t.Fatalf("exit code %d, %s", code, stderr)
		}
	}
	if code, _, stderr := n.run(t, "app", ExportCommand, "", "--jsonl", "-", "--prefix", "app/"); code != 0 {
		t.Error(stderr)
	}
}

// writeRecorder remembers how much had been written after each write.
type writeRecorder struct {
	bytes.Buffer
	ends []int
}

func (w *writeRecorder) Write(p []byte) (int, error) {
	w.ends = append(w.ends, w.Len()+len(p))
	return w.Buffer.Write(p)
}

func TestKilledExportEndsWithinARecord(t *testing.T) {
	for valueBytes := range 70 {
		var out writeRecorder
		s := newLineSink(&out, new(Report))
		s.buffer.writeBytes = atomicPipeBytes
		v := client.Values{All: [][]byte{bytes.Repeat([]byte{'v'}, valueBytes), nil}[:1+valueBytes%2]}
		const records = 6000
		for range records {
			if err := s.writeRaw([]byte("k"), v); err != nil {
				t.Fatal(err)
			}
		}
		if err := s.finish(true); err != nil || bytes.Count(out.Bytes(), []byte("}\n")) != records {
			t.Fatalf("the export has %d bytes, %v", out.Len(), err)
		}
		for i, end := range out.ends[:len(out.ends)-1] {
			sent := out.Bytes()[:end]
			last := sent[bytes.LastIndexByte(sent, '\n')+1:]
			_, err := jsonform.ParseRecord(last)
			if err == nil || len(last) == 0 || !isLeftover(string(sent[:9]), string(last)) ||
				out.ends[i+1]-end > atomicPipeBytes {
				t.Fatalf("write %d ends with %q", i, last)
			}
		}
	}
}

func TestImportOfFailedExportFails(t *testing.T) {
	s := hashStore{t, []string{"--data", t.TempDir()}}
	out, _ := hashStore{t, []string{"--data", filepath.Join(t.TempDir(), "missing")}}.run(cli.ExitFailed,
		ExportCommand, "", "--jsonl", "-")
	for _, input := range []string{out, `{"key":"k","value":"v"}` + "\n" + out} {
		if _, stderr := s.run(cli.ExitFailed, ImportCommand, input, "--jsonl", "-"); !strings.Contains(stderr,
			"the input lacks data") {
			t.Errorf("%q: %s", input, stderr)
		}
	}
}

func TestExportWritesNoExistingFile(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("needs links")
	}
	const leftover, finished = `{"key":"k","val`, `{"key":"k","value":"v"}` + "\n"
	for name, c := range map[string]struct {
		content   string // of the other file; it is missing if this is empty
		link      func(old, new string) error
		isAllowed bool
	}{
		"dangling link":   {"", os.Symlink, false},
		"symbolic link":   {leftover, os.Symlink, false},
		"finished export": {finished, os.Link, false},
		"killed export":   {leftover, os.Link, true},
		"failed export":   {finished + jsonform.IncompleteLine, os.Link, true},
	} {
		dir := t.TempDir()
		file, other := filepath.Join(dir, "all.jsonl"), filepath.Join(dir, "other")
		if c.content != "" && os.WriteFile(other, []byte(c.content), 0o644) != nil ||
			c.link(other, file+".partial") != nil {
			t.Fatal("cannot create the files")
		}
		f, err := createOutput(file)
		if err == nil {
			_, _ = io.WriteString(f, "secret")
			err = f.finish(true)
		}
		if got, readErr := os.ReadFile(other); (err == nil) != c.isAllowed || string(got) != c.content ||
			(readErr == nil) != (c.content != "") {
			t.Errorf("%s: %v; the other file holds %q, %v", name, err, got, readErr)
		}
	}
}

func TestExportsArePrivate(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("files inherit their permissions")
	}
	s, out := hashStore{t, []string{"--data", t.TempDir()}}, filepath.Join(t.TempDir(), "out")
	s.run(0, ImportCommand, `{"key":"a/b","value":"v"}`, "--jsonl", "-")
	s.run(0, ExportCommand, "", "--dir", out)
	s.run(0, ExportCommand, "", "--jsonl", filepath.Join(out, "all.jsonl"))
	err := filepath.Walk(out, func(name string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode()&0o077 != 0 {
			t.Errorf("%s has the mode %v", name, info.Mode())
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
}

func TestExportMakesAnExistingDirectoryPrivate(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("files inherit their permissions")
	}
	s, out := hashStore{t, []string{"--data", t.TempDir()}}, t.TempDir()
	s.run(0, ImportCommand, siblingLine("k", "v"), "--jsonl", "-")
	for _, want := range []fs.FileMode{0o700, 0o755} { // the second time, it has a file
		if err := os.Chmod(out, 0o755); err != nil {
			t.Fatal(err)
		}
		s.run(0, ExportCommand, "", "--dir", out, "--resume")
		if info, err := os.Stat(out); err != nil || info.Mode().Perm() != want {
			t.Errorf("%v, %v; want %v", info.Mode(), err, want)
		}
	}
}

func TestBucketRuleDoesNotChangeARunningExport(t *testing.T) {
	testform.Slow(t)
	n, line := startProtected(t, false), siblingLine("app/z", "1", "2")
	if code, _, stderr := n.run(t, "app", ImportCommand, line, "--jsonl", "-"); code != 0 {
		t.Fatal(stderr)
	}
	code, out, stderr := exportWithPause(t, n, func() { setBucket(t, n.Client(), "app", "lww") })
	if code != 0 || !strings.HasSuffix(out, line) {
		t.Errorf("exit code %d, %s; the export ends with %s", code, stderr, out[max(len(out)-100, 0):])
	}
}

func TestExportKeepsKeysThatResembleIdempotencyRecords(t *testing.T) {
	testform.Slow(t)
	key := func(id int) []byte { return fmt.Appendf(nil, "a/\x00kvd\x00{1}i%032x", id) }
	end, large := time.UnixMilli(4e12), make([]byte, 300<<10) // a page ends among the keys
	want := lineOf(t, key(1), large, time.Time{}) + lineOf(t, key(2), []byte("short"), end)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		s.run(0, ImportCommand, want+lineOf(t, key(3), large, end), "--jsonl", "-")
		if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != want {
			t.Errorf("the export is %.200s", out)
		}
	})
}

func TestExportOmitsIdempotencyRecords(t *testing.T) {
	testform.Slow(t)
	for _, isMember := range []bool{false, true} {
		node, s := startWithBuckets(t, isMember)
		_, err := node.Client().Transact(t.Context(), client.Txn{IdempotencyKey: "once",
			Writes: []client.TxnWrite{{Key: []byte("atomic/k"), Value: []byte("v")}}})
		if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); err != nil || out != siblingLine("atomic/k", "v") {
			t.Errorf("member %v: the export is %s, %v", isMember, out, err)
		}
	}
}

func TestCopiesOfALargeHashHaveOneChecksum(t *testing.T) {
	testform.Slow(t)
	for _, fields := range [][]hashpages.Field{testFields(4000, 100), testFields(3000, 4000)} {
		from := hashStore{t, []string{"--data", t.TempDir()}}
		from.run(0, ImportCommand, strings.Join(hashLines(t, "atomic/h", fields, time.Time{}), ""), "--jsonl", "-")
		to, file := hashStore{t, []string{"--data", t.TempDir()}}, filepath.Join(t.TempDir(), "all")
		exported, _ := from.run(0, ExportCommand, "", "--jsonl", file)
		imported, _ := to.run(0, ImportCommand, "", "--jsonl", file)
		again, _ := to.run(0, ExportCommand, "", "--jsonl", file+"2")
		if _, sum, _ := strings.Cut(exported, "checksum"); !strings.HasSuffix(imported, sum) || again != exported {
			t.Error(exported, imported, again)
		}
	}
}
