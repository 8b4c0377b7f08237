package formats

import (
	"bufio"
	"bytes"
	"runtime"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvprove/testform"
)

func TestRowWithVeryManyFieldsIsSkippedInBoundedMemory(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	t.Parallel()
	for _, field := range []string{"1,", ",", "\"a\nb\","} {
		row := strings.Repeat(field, 4*maxRowFields) + "\n"
		got := readFile(t, "pairs.csv", "key,value\nfirst,1\n"+row+"last,2\n", Options{})
		want := "first = 1\nlast = 2\nskipped: pairs.csv:3: row has more than 65536 fields"
		if !strings.HasPrefix(got, want) || strings.Count(got, "skipped") != 1 {
			t.Errorf("fields like %q:\n%.300s", field, got)
		}
		rows := newRowReader(newText(bufio.NewReader(strings.NewReader(row))), ',', tableOptions{})
		if err := rows.next(); err == nil || max(cap(rows.fields), cap(rows.ends)) > 2*maxRowFields {
			t.Errorf("fields like %q: %d are kept in memory, %v", field, cap(rows.fields), err)
		}
	}
}

func TestTableOptionsAreRefusedForJSON(t *testing.T) {
	t.Parallel()
	record := `{"id":"u1","name":"Ada"}`
	for name, content := range map[string]string{
		"users.json":  "[" + record + "," + record + "]",
		"large.json":  "[" + strings.Repeat(record+",\n", windowBytes/10) + record + "]",
		"users.jsonl": record + "\n" + record + "\n",
		"stdin":       "[\n" + record + "\n]",
	} {
		for _, o := range []tableOptions{{columns: "id,name"}, {columns: "1,2"}, {separator: ","}} {
			if got := readFile(t, name, content, Options{table: o}); !strings.Contains(got, "CSV and TSV only") {
				t.Errorf("%s with %+v: %.200s", name, o, got)
			}
		}
	}
	for _, table := range []string{"[a],1\n", "[1],1\n", "[1]\t1\n", "[1]\t1\t[2]\n"} {
		got := readFile(t, "stdin", table, Options{table: tableOptions{columns: "1,2"}})
		if !strings.HasPrefix(got, table[:3]+" = 1") {
			t.Errorf("%q is a table: %s", table, got)
		}
	}
}

// allocated returns the bytes that fn allocates. No other test may run beside it.
func allocated(fn func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	fn()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

func TestLongRecordIsSkippedWithoutDecodingItsElements(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	const count = 500_000
	for _, c := range []struct{ name, content, want string }{
		{"a.json", `[["a","1"],[` + strings.Repeat("1,", count) + `1],["b","2"]]`, "more than 2 elements"},
		{"a.redis", "SET a 1\nSET k" + strings.Repeat(" v", count) + "\nSET b 2\n", "unexpected v v"},
		{"a.jsonl", `{"key":"a","value":"1"}` + "\n{\"" + strings.Repeat("\x7f", 2*count) + `":""}` + "\n" +
			`{"key":"b","value":"2"}`, "at most 200 bytes"},
	} {
		var got string
		bytes := allocated(func() { got = readFile(t, c.name, c.content, Options{}) })
		if !strings.HasPrefix(got, "a = 1\nb = 2\n") || !strings.Contains(got, c.want) || len(got) > 500 {
			t.Errorf("%s: %.500s", c.name, got)
		}
		if bytes > 15*uint64(len(c.content)) {
			t.Errorf("%s: %d bytes allocate %d", c.name, len(c.content), bytes)
		}
	}
}

// FuzzFirstWords checks that firstWords and resp.SplitWords agree on where words end.
func FuzzFirstWords(f *testing.F) {
	for _, start := range []string{`SET k v`, `SET "k\" \\" 'v\' w'`, `a'\\ b' "'" '"'`, "a\tb  c"} {
		f.Add(start)
	}
	f.Fuzz(func(t *testing.T, start string) {
		line := []byte(strings.Repeat(start+" ", maxWords) + strings.Repeat("v", windowBytes))
		line = trimASCIISpace(line)
		all, err := resp.SplitWords(line)
		if err != nil {
			return
		}
		first, err := resp.SplitWords(firstWords(line))
		if err != nil || !slices.EqualFunc(first, all[:min(len(all), maxWords)], bytes.Equal) {
			t.Errorf("%q: %.20q, %v", start, first, err)
		}
	})
}

func TestQuotesAfterManySpacesTakeLinearTime(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	t.Parallel()
	value := strings.Repeat(" ", 2<<20) + "x" + strings.Repeat(`"`, 2<<20) // once took half an hour
	rows := newRowReader(newText(bufio.NewReader(strings.NewReader(value))), ',', tableOptions{})
	if err := rows.next(); err != nil || string(rows.fields[0]) != value {
		t.Error(err)
	}
}
