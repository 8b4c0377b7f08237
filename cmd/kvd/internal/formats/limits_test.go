package formats

import (
	"bufio"
	"strings"
	"testing"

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
