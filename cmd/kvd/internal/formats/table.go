package formats

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/csv"
	"errors"
	"fmt"
	"io"
	"regexp"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
)

// tableOptions override the detection of a table's layout.
type tableOptions struct {
	columns   string // key and value columns: names, or numbers from 1 if there is no header
	separator string
	escapes   choice // if unset, a backslash that could start an escape is an error
}

const (
	separators    = ",;\t|"
	maxHeaderRows = 20  // rows that are searched for the header
	maxSampleRows = 100 // rows that are sampled to detect the separator
)

// tableReader reads pairs from two columns of a table.
type tableReader struct {
	rows rowReader
	columns
	base64 [2]bool   // whether the key and the value column are base64
	header [2]string // their names in the header
	width  int       // of the header, or of the first row
	begun  bool      // a row below the header was read
	notes  []*pairError
}

// columns selects the key column and the value column.
type columns struct {
	names    [2]string // empty for "key" and "value"
	at       [2]int    // zero-based indexes
	numbered bool      // selected by number; there is no header
}

func parseColumns(s string) (c columns, err error) {
	if s == "" {
		return c, nil
	}

	names, err := csv.NewReader(strings.NewReader(s)).Read()
	numbers := 0
	for i := range min(len(names), len(c.names)) {
		c.names[i] = strings.TrimSpace(names[i])
		if n, err := strconv.Atoi(c.names[i]); err == nil && n > 0 {
			c.at[i] = n - 1
			numbers++
		}
	}

	c.numbered = numbers == len(c.names)
	if err != nil || len(names) != len(c.names) || numbers == 1 || c.names[0] == c.names[1] {
		return c, cli.Usagef("columns %q: must be the key column and the value column, as two "+
			"names or, for a file without a header, as two numbers", s)
	}
	return c, nil
}

// separatorDirective matches the "sep=" line that declares the separator to spreadsheets.
var separatorDirective = regexp.MustCompile(`(?i)^"?sep=([,;|\t])"?(\r\n?|\n)`)

// openTable detects the separator of a table and reads its header. form is the name of the file's
// format, such as TSV.
func openTable(name string, r *bufio.Reader, form string, o tableOptions) (*tableReader, error) {
	c, err := parseColumns(o.columns)
	if err != nil {
		return nil, err
	}

	window, err := r.Peek(windowBytes)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, fmt.Errorf("%s: %w", name, err)
	}

	whole := err != nil // the window holds the whole file
	possible := separators
	firstLine := 1
	if said := separatorDirective.FindSubmatch(window); said != nil {
		possible = string(said[1])
		firstLine = 2
		window = window[len(said[0]):]
		_, _ = r.Discard(len(said[0])) // cannot fail after Peek
	}

	switch {
	case o.separator != "":
		possible = strings.ReplaceAll(o.separator, `\t`, "\t")
	case form == TSV && c.numbered:
		possible = "\t"
	}

	// Each possible separator is tried on the beginning of the file, and exactly one must fit.
	var fitting []byte
	for _, separator := range []byte(possible) {
		sample := newTable(bufio.NewReader(bytes.NewReader(window)), separator, c, o.escapes)
		if (c.numbered && len(possible) == 1) || sample.fits(whole) {
			fitting = append(fitting, separator)
		}
	}

	if len(fitting) != 1 {
		return nil, noTable(Position(name, firstLine, 0), window, fitting, c)
	}

	t := newTable(r, fitting[0], c, o.escapes)
	t.rows.text.line = firstLine
	if t.numbered {
		return t, nil
	}

	err = t.readHeader()
	if wrong, ok := errors.AsType[*pairError](err); ok {
		err = wrong.in(name, form)
	}
	return t, err
}

func newTable(r *bufio.Reader, separator byte, c columns, escapes choice) *tableReader {
	return &tableReader{columns: c, rows: newRowReader(newText(r), separator, escapes)}
}

// noTable returns the error for a sample that fits no separator, or more than one.
func noTable(place string, window, fitting []byte, c columns) error {
	if len(fitting) > 1 {
		return &fileError{fmt.Sprintf("%s: ambiguous separator: %q or %q", place, fitting[0],
			fitting[1]), fmt.Sprintf("choose one, for example: --separator %q", fitting[0])}
	}

	end := bytes.IndexAny(window, "\r\n")
	if end < 0 {
		end = len(window)
	}

	first := display.Abbreviate(window[:end])
	if c.numbered {
		return &fileError{fmt.Sprintf("%s: cannot detect a separator that yields rows of equal "+
			"length with columns %s and %s; the first line is: %s", place, c.names[0], c.names[1],
			first), "specify the separator, for example: --separator ';'"}
	}

	key, value := cmp.Or(c.names[0], "key"), cmp.Or(c.names[1], "value")
	hint := "select the columns with --columns id,name (or 1,2 without a header); if the file " +
		"is not CSV, specify --form"
	if c.names[0] != "" {
		hint = "use the names in the file's header, or column numbers such as 1,2 if it has none"
	}
	return &fileError{fmt.Sprintf("%s: no header with the columns %s and %s; the first line is: %s",
		place, key, value, first), hint}
}

// fits reports whether the sample forms a table with t's separator. Unless whole is set, the last
// row of the sample is truncated.
func (t *tableReader) fits(whole bool) bool {
	if !t.numbered {
		return !errors.Is(t.readHeader(), errNoHeader)
	}

	for n := 0; n < maxSampleRows; n++ {
		err := t.rows.next()
		_, peekErr := t.rows.text.peek()
		mayBeTruncated := n > 0 && !whole
		if peekErr != nil && (mayBeTruncated || err == io.EOF) {
			return n > 0
		}

		if fields := len(t.rows.fields); err != nil || t.isBlank() {
			continue
		} else if t.width == 0 {
			t.width = fields
		} else if fields != t.width {
			return false
		}

		if max(t.at[0], t.at[1]) >= t.width {
			return false
		}
	}

	return true
}

var errNoHeader = errors.New("no header")

// readHeader reads up to the row that names the columns.
func (t *tableReader) readHeader() error {
	for range maxHeaderRows {
		err := t.rows.next()
		if _, wrong := errors.AsType[*pairError](err); err != nil && !wrong {
			break
		}
		if t.isBlank() {
			continue
		}
		if found, err := t.isHeader(); found || err != nil {
			return err
		}
		t.note("text before the header: " + display.Abbreviate(t.rows.bytes))
	}
	return errNoHeader
}

// isHeader reports whether the current row names both columns, and if so adopts it as the header.
func (t *tableReader) isHeader() (bool, error) {
	for i, usual := range [2]string{"key", "value"} {
		found := 0
		for j, field := range t.rows.fields {
			name := strings.ToLower(string(bytes.TrimSpace(field)))
			encoded := strings.HasSuffix(name, "_b64")
			isWanted := strings.TrimSuffix(name, "_b64") == usual
			if t.names[i] != "" {
				isWanted = name == strings.ToLower(t.names[i])
			}
			if !isWanted {
				continue
			}
			found++
			t.at[i] = j
			t.base64[i] = encoded
			t.header[i] = string(field)
		}

		if found == 0 {
			return false, nil
		}
		if found > 1 {
			return false, &pairError{line: t.rows.line, last: true, reason: fmt.Sprintf(
				"duplicate column %s; rename one, or select other columns with --columns",
				t.header[i])}
		}
	}

	for j, field := range t.rows.fields {
		name := bytes.Trim(field, " ")
		if len(name) == 0 {
			continue
		}
		t.width = j + 1
		if t.names[0] == "" && j != t.at[0] && j != t.at[1] {
			t.note("unused column " + display.Abbreviate(name))
		}
		// Spaces around the names in the header show that the other rows are padded too.
		t.rows.trimBefore = t.rows.trimBefore || (j > 0 && field[0] == ' ')
		t.rows.trimAfter = t.rows.trimAfter || field[len(field)-1] == ' '
	}

	return true, nil
}

// note queues a remark about the current row, which next returns as a harmless error.
func (t *tableReader) note(reason string) {
	t.notes = append(t.notes, &pairError{line: t.rows.line, reason: reason, harmless: true})
}

// next returns the next pair. A *pairError describes a row that has none. If its field last is set,
// the rest of the file cannot be read.
func (t *tableReader) next() (Pair, error) {
	for {
		if len(t.notes) > 0 {
			first := t.notes[0]
			t.notes = t.notes[1:]
			return Pair{}, first
		}
		if err := t.rows.next(); err != nil {
			return Pair{}, err
		}
		if t.isBlank() {
			continue
		}

		first := !t.begun
		t.begun = true
		switch {
		case first && t.numbered && t.hasColumns("key", "value"):
			return Pair{}, &pairError{line: t.rows.line, last: true,
				reason: "the first row is a header; omit --columns, or select the columns by name"}
		case first && isHorizontalRule(t.rows.bytes):
			continue
		case !t.numbered && t.hasColumns(t.header[0], t.header[1]): // concatenated files
			t.note("repeated header")
			continue
		}
		return t.pair()
	}
}

// isHorizontalRule reports whether row is the rule that some programs draw below the header.
func isHorizontalRule(row []byte) bool {
	return bytes.Contains(row, []byte("---")) && len(bytes.Trim(row, "-:+ ")) == 0
}

// isBlank reports whether the current row is empty, like those below the data in a spreadsheet.
func (t *tableReader) isBlank() bool {
	row := t.rows.bytes
	return len(row) == 0 || (len(t.rows.fields) == 1 && len(bytes.TrimSpace(row)) == 0)
}

// hasColumns reports whether the key and value columns of the current row contain these words.
func (t *tableReader) hasColumns(key, value string) bool {
	f := t.rows.fields
	return len(f) > max(t.at[0], t.at[1]) && strings.EqualFold(string(f[t.at[0]]), key) &&
		strings.EqualFold(string(f[t.at[1]]), value)
}

// pair converts the current row to a pair.
func (t *tableReader) pair() (Pair, error) {
	fields := t.rows.fields
	if t.width == 0 {
		t.width = len(fields)
	}

	wrong := &pairError{line: t.rows.line}
	if least := max(t.at[0], t.at[1]) + 1; len(fields) < least {
		wrong.reason = fmt.Sprintf("expected %d fields, found %d", least, len(fields))
		return Pair{}, wrong
	}

	for i := t.width; i < len(fields); i++ {
		if len(fields[i]) > 0 {
			wrong.reason = fmt.Sprintf("expected %d fields, found %d; a field that contains %q "+
				"must be quoted", t.width, len(fields), t.rows.separator)
			return Pair{}, wrong
		}
	}

	if key := fields[t.at[0]]; !t.rows.quoted[t.at[0]] && len(bytes.Trim(key, " ")) < len(key) {
		wrong.reason = fmt.Sprintf("key %q starts or ends with a space; quote the key if the "+
			"space is intended", key)
		return Pair{}, wrong
	}

	var pair [2][]byte
	for i, at := range t.at {
		pair[i] = bytes.Clone(fields[at])
		if t.base64[i] {
			n, err := base64.StdEncoding.Decode(pair[i], pair[i])
			if err != nil {
				wrong.reason = fmt.Sprintf("%s is not base64: %v", t.header[i], err)
				return Pair{}, wrong
			}
			pair[i] = pair[i][:n]
		}
	}
	return Pair{Key: pair[0], Value: pair[1], Line: t.rows.line}, nil
}
