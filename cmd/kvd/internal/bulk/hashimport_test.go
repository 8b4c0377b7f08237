package bulk

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/hashpages"
)

func TestImportFailsForPartsOfAHashWithoutItsRoot(t *testing.T) {
	for _, key := range []string{"atomic/h", "other/h"} {
		lines := hashLines(t, key, testFields(200, 100), time.Time{})
		for want, cut := range map[string][]string{
			"stdin:1: " + key + ": ": lines[:len(lines)-1],
			`stdin:1: "`:             lines[1 : len(lines)-1],
			fmt.Sprintf("stdin:%d: %s: ", len(lines)-1, key): lines[1:],
		} {
			s := hashStore{t, []string{"--data", t.TempDir()}}
			_, notes := s.run(cli.ExitFailed, ImportCommand, strings.Join(cut, ""), "--jsonl", "-")
			if !strings.Contains(notes, want) || strings.Count(notes, errIncompleteHash.Error()) != 1 {
				t.Errorf("the import reports %q, want one failure at %s", notes, want)
			}
		}
	}
}

func TestImportJoinsAHashWhoseRootPrecedesItsParts(t *testing.T) {
	fields := testFields(200, 100)
	reversed := hashLines(t, "other/reversed", fields, time.Time{})
	slices.Reverse(reversed)
	middle := hashLines(t, "other/middle", fields, time.Time{})
	middle[2], middle[len(middle)-1] = middle[len(middle)-1], middle[2]
	replaced := hashLines(t, "other/replaced", fields, time.Time{})
	slices.Reverse(replaced)
	input := slices.Concat(reversed, middle, replaced, hashLines(t, "other/replaced", fields[:1], time.Time{}))

	s := hashStore{t, []string{"--data", t.TempDir()}}
	s.run(0, ImportCommand, strings.Join(input, ""), "--jsonl", "-")
	want := map[string]map[string]string{"other/reversed": fieldMap(fields), "other/middle": fieldMap(fields),
		"other/replaced": fieldMap(fields[:1])}
	if got, _ := s.exported(); !maps.EqualFunc(got, want, maps.Equal) {
		t.Errorf("the export has %q", slices.Sorted(maps.Keys(got)))
	}
}

func TestPartsThatPrecedeTheirOwnerRecordAreBoundedByMemory(t *testing.T) {
	var part formats.Pair
	_ = hashpages.Pairs(hashpages.HashKind, []byte("h"), testFields(200, 100),
		func(key, _ []byte) error {
			if _, suffix, _ := hashpages.ParsePart(key); len(suffix) > 0 {
				part.Key = slices.Clone(key)
			}
			return nil
		})
	part.Value = make([]byte, 8<<20) // all parts share it, so the test needs little memory
	id, _, _ := hashpages.ParsePart(part.Key)
	size := len(part.Key) + len(part.Value)

	l := hashLoader{im: &Importer{}, hashes: map[hashpages.ID]*importedHash{},
		early: map[hashpages.ID][]formats.Pair{}}
	for range 2 { // the second round shows that the owner record has released the memory
		for n := 1; formats.FitsInMemory(n, n*size); n++ {
			if _, err := l.offer(t.Context(), part); err != nil {
				t.Fatalf("part %d: %v", n, err)
			}
		}
		want := fmt.Sprintf("at most %d MiB", len(l.early[id])*size>>20)
		_, err := l.offer(t.Context(), part)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Fatalf("a part beyond the memory gets %v, want %q", err, want)
		}

		if err := l.addOwner(t.Context(), id, formats.Pair{}); err != nil { // even a corrupt one
			t.Fatal(err)
		}
		clear(l.hashes)
	}
}

func TestImportKeepsAKeyThatResemblesAnOwnerRecord(t *testing.T) {
	line := lineOf(t, fmt.Appendf(nil, "other/\x00kvd\x00{1}h%032x", 7), []byte("mine"), time.Time{})
	s := hashStore{t, []string{"--data", t.TempDir()}}
	s.run(0, ImportCommand, line, "--jsonl", "-")
	if out, _ := s.run(0, ExportCommand, "", "--jsonl", "-"); out != line {
		t.Errorf("the export is %q", out)
	}
}
