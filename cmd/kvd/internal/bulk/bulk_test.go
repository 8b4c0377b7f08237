package bulk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/formats"
	"kvd/lsm"
)

// An export file appears atomically and never replaces an existing file.
func TestExportToFile(t *testing.T) {
	name := filepath.Join(t.TempDir(), "pairs.jsonl")
	for _, complete := range []bool{false, true} {
		s, err := openSink(new(cli.Env), exportOptions{jsonl: name}, new(Report))
		if err != nil {
			t.Fatal(err)
		}
		if err := s.write([]byte("k"), []byte("v"), time.Time{}); err != nil {
			t.Fatal(err)
		}
		if err := s.finish(complete); (err == nil) != complete {
			t.Errorf("complete %v: %v", complete, err)
		}
		want := ""
		if complete {
			want = `{"key":"k","value":"v"}` + "\n"
		}
		if got, err := os.ReadFile(name); (err == nil) != complete || string(got) != want {
			t.Errorf("complete %v: the file holds %q, %v; want %q", complete, got, err, want)
		}
	}
	_, err := openSink(new(cli.Env), exportOptions{jsonl: name}, new(Report))
	if err == nil || !strings.Contains(err.Error(), "already exists; remove it") {
		t.Errorf("over a file: %v", err)
	}
}

// The second of two concurrent exports to one file or directory is rejected, and files that no
// export left behind are not modified.
func TestExportsDoNotMix(t *testing.T) {
	dir := t.TempDir()
	file := filepath.Join(dir, "pairs.jsonl")
	for _, o := range []exportOptions{{jsonl: file}, {dir: filepath.Join(dir, "files")},
		{dir: filepath.Join(dir, "files"), resume: true}} {
		first, err := openSink(new(cli.Env), o, new(Report))
		if err != nil {
			t.Fatal(err)
		}
		if err := first.write([]byte("k"), []byte("v"), time.Time{}); err != nil {
			t.Fatal(err)
		}
		_, err = openSink(new(cli.Env), o, new(Report))
		if err == nil || !strings.Contains(err.Error(), "is locked by another process") {
			t.Errorf("a second export at once: %v", err)
		}
		if err := first.finish(true); err != nil {
			t.Error(err)
		}
		if o.dir != "" {
			os.Remove(filepath.Join(o.dir, "k"))
		}
	}
	if got, err := os.ReadFile(file); err != nil || string(got) != `{"key":"k","value":"v"}`+"\n" {
		t.Errorf("the file holds %q, %v", got, err)
	}

	for _, text := range []string{"three weeks of measurements\n", "{}"} {
		other := filepath.Join(dir, "other.jsonl")
		if err := os.WriteFile(other+".partial", []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		_, err := openSink(new(cli.Env), exportOptions{jsonl: other}, new(Report))
		if err == nil || !strings.Contains(err.Error(), "was not left by an earlier run") {
			t.Errorf("over somebody's %q: %v", text, err)
		}
		if got, err := os.ReadFile(other + ".partial"); err != nil || string(got) != text {
			t.Errorf("it holds %q now, %v", got, err)
		}
	}
}

// counting is a store that remembers the largest batch.
type counting struct {
	Offline
	pairs atomic.Int64
}

func (c *counting) Apply(_ context.Context, b *lsm.Batch, _ lsm.Durability) error {
	c.pairs.Store(max(c.pairs.Load(), int64(b.Len())))
	return nil
}

func (c *counting) Flush(context.Context) error { return nil }

func TestImportBatchCountsKeys(t *testing.T) {
	const keyBytes = 60 << 10
	env := &cli.Env{Stderr: new(bytes.Buffer)}
	show := env.StartProgress("import", -1)
	defer show.Stop()
	c := new(counting)
	im := Importer{Store: c, Report: new(Report), Progress: show,
		Load: func(it formats.Pair) ([]byte, error) { return it.Value, nil }}
	err := im.Run(t.Context(), func(_ context.Context, emit func(formats.Pair) error, _ *Report) error {
		for i := range 200 {
			if err := emit(formats.Pair{Key: fmt.Appendf(nil, "%0*d", keyBytes, i)}); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if n := c.pairs.Load(); n*keyBytes > importBatchBytes {
		t.Errorf("a batch has %d keys of %d bytes", n, keyBytes)
	}
}

// While the workers are blocked, the queued values stay below the limit.
func TestImportQueueIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		env := &cli.Env{Stderr: new(bytes.Buffer)}
		show := env.StartProgress("import", -1)
		defer show.Stop()
		value := make([]byte, lsm.MaxValueBytes)
		hold := make(chan struct{})
		var emitted atomic.Int64
		im := Importer{Store: new(counting), Report: new(Report), Progress: show,
			Load: func(formats.Pair) ([]byte, error) {
				<-hold
				return nil, errors.New("not wanted")
			}}
		ended := make(chan error, 1)
		const items = 100
		go func() {
			ended <- im.Run(t.Context(), func(_ context.Context, emit func(formats.Pair) error,
				_ *Report) error {
				for i := range items {
					if err := emit(formats.Pair{Key: fmt.Append(nil, i), Value: value}); err != nil {
						return err
					}
					emitted.Add(1)
				}
				return nil
			})
		}()
		synctest.Wait()
		const maximum = importQueueBytes/lsm.MaxValueBytes + importWorkers
		if n := emitted.Load(); n == 0 || n > maximum {
			t.Errorf("%d items are on their way, want at most %d", n, maximum)
		}
		close(hold)
		if err := <-ended; err != nil || emitted.Load() != items {
			t.Errorf("%d items went through, %v", emitted.Load(), err)
		}
	})
}

// Keys that collide with the staging file or are not valid UTF-8 survive an export and an import.
func TestDirectorySinkTakesAnyName(t *testing.T) {
	dir := t.TempDir()
	report := new(Report)
	s, err := newDirectorySink(dir, false, report)
	if err != nil {
		t.Fatal(err)
	}
	first := s.temp
	if err := os.WriteFile(filepath.Join(dir, first), []byte("foreign"), 0o644); err != nil {
		t.Fatal(err)
	}
	want := map[string]string{first: "foreign", "a": "1", "d\xff/\xfe": "2"}
	for _, key := range []string{"a", "d\xff/\xfe"} {
		if err := s.write([]byte(key), []byte(want[key]), time.Time{}); err != nil {
			t.Fatal(err)
		}
	}
	below := s.temp + "/x"
	want[below] = "3"
	if err := errors.Join(s.write([]byte(below), []byte("3"), time.Time{}), s.finish(true)); err != nil {
		t.Fatal(err)
	}
	if report.Failed != 0 {
		t.Errorf("skipped: %v", report.Notes)
	}
	root, err := os.OpenRoot(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer root.Close()
	err = WalkFiles(t.Context(), root, func(name string, _ os.DirEntry) error {
		got, err := root.ReadFile(name)
		if err != nil || string(got) != want[name] {
			t.Errorf("%q holds %q, %v; want %q", name, got, err, want[name])
		}
		delete(want, name)
		return nil
	}, func(name, reason string, _ bool) { t.Errorf("%q: %s", name, reason) })
	if err != nil || len(want) > 0 {
		t.Errorf("%v; not found: %q", err, want)
	}
}

func TestBulkReportIsHarmlessToTerminals(t *testing.T) {
	var out, errs bytes.Buffer
	env := &cli.Env{Stdout: &out, Stderr: &errs, Output: cli.OutputTable}
	r := new(Report)
	r.skip("a\x1b[31m", "open a\x1b[31m: no", true)
	if err := r.Conclude(env, "kvd import", "imported", nil); err != nil {
		t.Fatal(err)
	}
	want := `kvd import: skipped: "a\x1b[31m": open a\x1b[31m: no` + "\n"
	if errs.String() != want {
		t.Errorf("prints %q, want %q", errs.String(), want)
	}
}
