package bulk

import (
	"os"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/cli"
)

// A snapshot of a cache can have any number of keys that have expired since it was created.
func TestExpiredKeysDoNotHideLostKeys(t *testing.T) {
	var r Report
	for _, lost := range []string{"first", "second"} {
		for range maxNotes {
			r.skip("old", errExpired.Error(), false)
		}
		r.skip(lost, "too large", true)
	}
	if len(r.Notes) != maxNotes || r.Notes[0].name != "first" || r.Notes[1].name != "second" {
		t.Errorf("%d notes, beginning with %v", len(r.Notes), r.Notes[:3])
	}
	for range maxNotes {
		r.skip("later", "too large", true)
	}
	if len(r.Notes) != maxNotes || r.Notes[0].name != "first" || r.Notes[maxNotes-1].name != "later" {
		t.Errorf("%d notes, from %v to %v", len(r.Notes), r.Notes[0], r.Notes[len(r.Notes)-1])
	}
}

func TestImportOfDump(t *testing.T) {
	const file = "../formats/testdata/redis-7.0.rdb"
	dump, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	n := startProtected(t, false)
	check := func(stdin string, args string, wantCode int, want string) {
		t.Helper()
		command, words := ImportCommand, strings.Fields(args)
		if words[0] == "export" {
			command = ExportCommand
		}
		code, stdout, stderr := n.run(t, "root", command, stdin, words[1:]...)
		if code != wantCode || !strings.Contains(stdout+stderr, want) {
			t.Errorf("%s: exit code %d, %s%s", args, code, stdout, stderr)
		}
	}
	check(string(dump[:len(dump)-1]), "import -", cli.ExitFailed, "stdin is truncated or corrupt")
	check("", "import --prefix atomic/app: "+file, 2, "the name of a bucket")
	if _, stdout, _ := n.run(t, "root", ExportCommand, "", "--jsonl", "-", "--prefix", "atomic/"); stdout != "" {
		t.Errorf("a refused import has written %s", stdout)
	}
	check("", "import "+file, cli.ExitFailed, "not imported: stream: 1")
	check(string(dump), "import - --prefix cache/", cli.ExitFailed, "imported 15 pairs")
	check("REDIS0011\xfa\x08aof-base\xc0\x01\xff"+strings.Repeat("\x00", 8), "import -", cli.ExitFailed,
		"stdin is the base of an append-only file")
	check("REDIS0012\xf4\x01\x01\x00\xff"+strings.Repeat("\x00", 8), "import -", 0,
		"warning: stdin is only part of a data set")
	check("", "export --jsonl -", 0, `{"key":"atomic/lasting","value":"v","expires":"2100-01-01T00:00:00Z"}`)
	check("", "export --jsonl -", 0, `{"key":"cache/@kvd/db3/plain","value":"three"}`)
}
