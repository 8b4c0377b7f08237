package commands

import (
	"bufio"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/ring"
)

type writerFunc func(p []byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

// TestCursorFileFollowsTheOutput checks the file at the moment of each write, when a kill would
// leave it as it is.
func TestCursorFileFollowsTheOutput(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		name := filepath.Join(t.TempDir(), "cursor")
		saved := func() string {
			f := cursorFile{name: name}
			if err := f.load(); err != nil {
				t.Fatal(err)
			}
			return string(f.latest)
		}
		var during string
		var failure error
		w := watcher{env: &cli.Env{Output: cli.OutputJSON}, cursor: cursorFile{name: name},
			out: bufio.NewWriter(writerFunc(func(p []byte) (int, error) {
				during = saved()
				return len(p), failure
			}))}
		reset := []ring.Partition{7}
		for _, step := range []struct {
			pause                 time.Duration
			reset                 []ring.Partition
			cursor, during, after string
			failure               error
		}{
			{0, reset, "1", "", "1", nil},
			{0, nil, "2", "1", "1", nil},
			{0, reset, "3", "2", "2", nil},
			{cursorSaveInterval, nil, "4", "2", "4", nil},
			{cursorSaveInterval, nil, "5", "4", "4", os.ErrClosed},
		} {
			time.Sleep(step.pause)
			failure = step.failure
			err := w.apply(client.Changes{Reset: step.reset, Cursor: []byte(step.cursor)})
			if err != failure || during != step.during || saved() != step.after {
				t.Errorf("%+v: the file had %q and has %q: %v", step, during, saved(), err)
			}
		}
		if err := w.cursor.save(); err != nil || saved() != "4" {
			t.Errorf("after a failed write, the final cursor is %q: %v", saved(), err)
		}
	})
}

func TestOnlyLastingObstaclesAreReported(t *testing.T) {
	batches := map[rune]client.Changes{'x': {Obstacle: errors.New("no quorum")}, '-': {}, 'c': {IsCurrent: true}}
	var o obstacleReporter
	var got []int
	for second, kind := range "xxxcxx-xxxxx-xcc" {
		batch := batches[kind]
		if o.observe(&batch, time.Unix(int64(second), 0)) != "" {
			got = append(got, second)
		}
	}
	if len(got) != 2 || got[0] != 10 || got[1] != 14 {
		t.Errorf("messages at the seconds %v", got)
	}
}

func TestFeedKeepsItsRetentionWithoutTheFlag(t *testing.T) {
	n := startTestNode(t)
	n.must("bucket feed cfg --keep 7d", "")
	if out := n.must("bucket feed cfg", ""); !strings.Contains(out, "7d") {
		t.Errorf("the output is %q", out)
	}
}

func TestRevocationEndsTheWatchCommand(t *testing.T) {
	testform.Slow(t)
	n := startTestNode(t, "--id=n1", "--tls=tls", "--replicas=1")
	t.Setenv("KVD_TLS", "tls")
	for began := time.Now(); time.Since(began) < time.Minute; time.Sleep(20 * time.Millisecond) {
		if code, _, _ := n.run("bucket feed cfg --cert n1", ""); code == 0 {
			break
		}
	}
	n.must("user add root --admin --token-out root --cert n1", "")
	n.must("user add reader --read cfg/ --token-out reader --cert n1", "")
	n.must("auth enable --cert n1", "")
	n.must("put cfg/a public --token-file root", "")
	if settings := n.must("node settings --token-file root", ""); !strings.Contains(settings, "move-rate-min") {
		t.Errorf("the settings of a cluster with a feed: %s", settings)
	}
	var stdout, stderr strings.Builder
	code := Run([]string{"watch", "cfg/", "--token-file", "reader", "--addr", n.addr}, strings.NewReader(""),
		writerFunc(func(p []byte) (int, error) {
			if stdout.Len() > 0 {
				return 0, errors.New("unexpected output: " + string(p))
			}
			n.must("user revoke reader --read cfg/ --token-file root", "")
			n.must("put cfg/a secret --token-file root", "")
			return stdout.Write(p)
		}), &stderr)
	if code != 6 || stdout.String() != "put\tcfg/a\tpublic\n" {
		t.Errorf("exit code %d, %q, %s", code, &stdout, &stderr)
	}
}

func TestCursorFileIsPrivateAndReplacesNoOtherFile(t *testing.T) {
	testform.SkipWindows(t, "it checks a file mode")
	f := cursorFile{name: filepath.Join(t.TempDir(), "cursor"), latest: []byte("1")}
	if err := errors.Join(os.WriteFile(f.name+".new", []byte("mine"), 0o600), f.save()); err != nil {
		t.Fatal(err)
	}
	if b, err := os.ReadFile(f.name + ".new"); string(b) != "mine" {
		t.Errorf("the other file has %q: %v", b, err)
	}
	if info, err := os.Stat(f.name); err != nil || info.Mode() != 0o600 {
		t.Error(info, err)
	}
	if err := (&cursorFile{name: os.DevNull}).load(); err == nil {
		t.Error("a device is accepted as the cursor file")
	}
}
