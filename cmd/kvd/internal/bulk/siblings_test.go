package bulk

import (
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/netquic"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/server"
)

func setBucket(t *testing.T, c *client.ClusterClient, bucket, rule string) {
	t.Helper()
	change := ring.Change{Do: ring.Bucket, Bucket: bucket, Rule: rule}
	if _, err := c.MembersOrSelf(t.Context(), &change, false); err != nil {
		t.Fatal(err)
	}
}

// siblingLine returns the line of a key with these values, none of which expires.
func siblingLine(key string, values ...string) string {
	var records []string
	for _, value := range values {
		records = append(records, fmt.Sprintf(`{"key":%q,"value":%q}`, key, value))
	}
	if len(records) == 1 {
		return records[0] + "\n"
	}
	return strings.TrimSuffix(records[0], "}") + `,"siblings":[` + strings.Join(records[1:], ",") + "]}\n"
}

func TestImportKeepsTheLastRecordOfAKeyWithSiblings(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		want := []string{siblingLine("a", "3", "2"), siblingLine("b", "3"), siblingLine("c", "2", "4"),
			siblingLine("d", "live")}
		input := siblingLine("a", "1") + siblingLine("b", "1", "2") + siblingLine("c", "1", "2") +
			strings.Join(want[:3], "") +
			`{"key":"d","value":"old","expires":"2001-01-01T00:00:00Z","siblings":[{"key":"d","value":"live"}]}`
		for range 2 { // the second import replaces equal values
			s.run(0, ImportCommand, input, "--jsonl", "-")
			out, _ := s.run(0, ExportCommand, "", "--jsonl", "-")
			if !slices.Equal(slices.Sorted(strings.Lines(out)), want) {
				t.Fatalf("the export is\n%s", out)
			}
		}
		if out, _ := s.run(0, ImportCommand, strings.Join(want, ""), "--jsonl", "-", "--resume"); !strings.Contains(out,
			"4 already present") {
			t.Error(out)
		}
		if _, notes := s.run(cli.ExitFailed, ExportCommand, "", "--dir", t.TempDir()); !strings.Contains(notes,
			"a: a file cannot store the key's siblings") {
			t.Error(notes)
		}
	})
}

func TestImportChoosesNoSibling(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		many, large := strings.Fields(strings.Repeat("v ", 101)), strings.Repeat("v", 1<<20)
		kept := siblingLine("atomic/k", "kept")
		s.run(0, ImportCommand, kept, "--jsonl", "-")
		_, notes := s.run(cli.ExitFailed, ImportCommand, siblingLine("atomic/k", "1", "2")+siblingLine("many", many...)+
			siblingLine("large", large+"1", large+"2", large+"3"), "--jsonl", "-")
		for _, want := range []string{"stdin:1: atomic/k: the key has siblings, which its bucket cannot hold",
			"stdin:2: many: the key has more or larger", "stdin:3: large: the key has more or larger"} {
			if !strings.Contains(notes, want) {
				t.Errorf("%q is not in\n%s", want, notes)
			}
		}
		if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != kept {
			t.Errorf("the export is %.200s", out)
		}
	})
}

func TestImportOfSiblingsIntoLegacyLayoutFails(t *testing.T) {
	dir := t.TempDir()
	db, err := lsm.Open(dir, lsm.Options{})
	if err != nil || db.PutExpiring([]byte("old"), nil, time.UnixMilli(4e12), lsm.NoSync) != nil || db.Close() != nil {
		t.Fatal("cannot create the database", err)
	}
	s := hashStore{t, []string{"--data", dir}}
	if _, notes := s.run(cli.ExitFailed, ImportCommand, siblingLine("k", "1", "2"), "--jsonl", "-"); !strings.Contains(
		notes, "stdin:1: k: "+errLegacyLayout.Error()) {
		t.Error(notes)
	}
	out, _ := s.run(0, ExportCommand, "", "--jsonl", "-")
	if out != lineOf(t, []byte("old"), nil, time.UnixMilli(4e12)) {
		t.Errorf("the export is %s", out)
	}
}

func TestImportOfSiblingsInSeveralRounds(t *testing.T) {
	testform.Slow(t)
	s, large := hashStore{t, []string{"--data", t.TempDir()}}, strings.Repeat("v", 1<<20)
	var input, want strings.Builder
	for i := range maxHeldBytes>>20 + 2 {
		input.WriteString(siblingLine(fmt.Sprintf("k%02d", i), large, "2"))
		want.WriteString(siblingLine(fmt.Sprintf("k%02d", i), "last"))
	}
	s.run(0, ImportCommand, input.String()+want.String(), "--jsonl", "-")
	if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != want.String() {
		t.Errorf("the export is %.200s", out)
	}
}

func TestResumeRemovesExpiryTimesAndSiblings(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		s.run(0, ImportCommand, lineOf(t, []byte("a"), []byte("1"), time.UnixMilli(4e12))+siblingLine("b", "1", "2"),
			"--jsonl", "-")
		want := []string{siblingLine("a", "1"), siblingLine("b", "1")}
		s.run(0, ImportCommand, strings.Join(want, ""), "--jsonl", "-", "--resume")
		out, _ := s.run(0, ExportCommand, "", "--jsonl", "-")
		if !slices.Equal(slices.Sorted(strings.Lines(out)), want) {
			t.Errorf("the export is\n%s", out)
		}
	})
}

func TestSkippedRecordReplacesNoEarlierOne(t *testing.T) {
	testform.Slow(t)
	eachHashStore(t, func(t *testing.T, s hashStore) {
		past, fields := time.UnixMilli(1e12), testFields(3000, 100)
		hash := func(key string) string { return strings.Join(hashLines(t, key, fields, time.Time{}), "") }
		earlier := siblingLine("a", "1", "2") + hash("atomic/h")
		s.run(0, ImportCommand, earlier, "--jsonl", "-")
		want, _ := s.run(0, ExportCommand, "", "--jsonl", "-")

		expired := lineOf(t, []byte("a"), nil, past) + lineOf(t, []byte("atomic/h"), nil, past) +
			strings.Join(hashLines(t, "atomic/h", fields[1:], past), "")
		invalid := siblingLine("a", strings.Fields(strings.Repeat("v ", 101))...) + siblingLine("atomic/h", "1", "2") +
			strings.Join(slices.Delete(hashLines(t, "atomic/h", fields[1:], time.Time{}), 2, 3), "")
		for code, later := range map[int]string{0: expired, cli.ExitFailed: invalid} {
			s.run(0, ImportCommand, siblingLine("a", "old")+siblingLine("atomic/h", "old"), "--jsonl", "-")
			s.run(code, ImportCommand, earlier+later, "--jsonl", "-")
			if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != want {
				t.Errorf("after exit code %d, the export is %.200s", code, out)
			}
		}
	})
}

func TestSiblingsAboveTheShareOfFiveReplicasChangeNothing(t *testing.T) {
	testform.Slow(t)
	c := server.Config{Dir: t.TempDir(), Listen: "127.0.0.1:0", Logger: slog.New(slog.DiscardHandler), ID: "n1",
		TLSDir: t.TempDir(), Replicas: 5}
	if _, err := netquic.CreateAuthority(c.TLSDir); err != nil {
		t.Fatal(err)
	}
	node, err := server.Open(t.Context(), c)
	if err != nil {
		t.Fatal(err)
	}
	defer node.Close()
	go func() { _ = node.Run(t.Context()) }() // the commands fail if it does
	s := hashStore{t, []string{"--known-nodes", filepath.Join(t.TempDir(), "known"), "--timeout", "1m",
		"--addr", node.Addr()}}

	kept, large := siblingLine("k", "kept"), strings.Repeat("v", 1e6)
	s.run(0, ImportCommand, kept, "--jsonl", "-")
	_, notes := s.run(cli.ExitFailed, ImportCommand, siblingLine("k", large+"1", large+"2"), "--jsonl", "-")
	if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != kept ||
		!strings.Contains(notes, errSiblingsTooLarge.Error()) {
		t.Errorf("the export is %.200s after %s", out, notes)
	}
}

func TestImportOfSiblingsSaysThatItNeedsReadAccess(t *testing.T) {
	testform.Slow(t)
	for _, isMember := range []bool{false, true} {
		code, out, notes := startProtected(t, isMember).run(t, "writer", ImportCommand,
			siblingLine("app/a", "1", "2")+siblingLine("app/b", "1"), "--jsonl", "-", "--verify=false")
		if code != cli.ExitFailed || !strings.Contains(notes, errSiblingsNeedRead.Error()) ||
			!strings.Contains(out, "imported 1 pair") {
			t.Errorf("member %v: exit code %d, %s%s", isMember, code, out, notes)
		}
	}
}

func TestImportOfSiblingsNeverLeavesAKeyOfAClusterEmpty(t *testing.T) {
	testform.Slow(t)
	node, s := startWithBuckets(t, true)
	line := siblingLine("k", "1", "2")
	s.run(0, ImportCommand, line, "--jsonl", "-")

	var isDone atomic.Bool
	var reader sync.WaitGroup
	defer reader.Wait()
	defer isDone.Store(true)
	reader.Go(func() {
		for !isDone.Load() {
			if v, err := node.Client().Get(t.Context(), []byte("k"), client.ReadOptions{}); len(v.All) == 0 {
				t.Error("the key has no value", err)
				return
			}
		}
	})
	for range 10 {
		s.run(0, ImportCommand, line, "--jsonl", "-")
	}
}
