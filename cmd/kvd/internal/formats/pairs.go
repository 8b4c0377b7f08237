package formats

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm"
)

// Reader reads pairs from a file in one format.
type Reader interface {
	// next returns the next pair, or io.EOF after the last one. After a *pairError whose last field
	// is false, the next call continues with the following record. Any other error is final.
	next() (Pair, error)
}

// pairError is an error in one record of a file.
type pairError struct {
	line, column int // column is 0 if the error is about the whole line
	reason       string
	harmless     bool // no pair is lost
	last         bool // the rest of the file cannot be read
}

func (e *pairError) Error() string { return e.reason }

// fileError reports that a file has no pairs in the format in which it is read.
type fileError struct{ reason, hint string }

func (e *fileError) Error() string { return e.reason }
func (e *fileError) Hint() string  { return e.hint }

const (
	// maxPairBytes bounds the text of a pair: the largest one with every byte escaped as \u00XX.
	maxPairBytes = 6*(lsm.MaxValueBytes+lsm.MaxKeyBytes) + 1024

	// maxLeadingErrors limits the errors before the first valid pair. A file with more is assumed
	// to have another format.
	maxLeadingErrors = 10_000
)

// Open returns a Reader for in and the name of its format. name is used for detection and in
// errors.
func Open(name string, in io.Reader, o Options) (pairs Reader, form string,
	err error) {
	r, err := openText(name, in, o.encoding)
	if err != nil {
		return nil, "", err
	}

	form = o.Format
	if form == "" {
		if form, err = detectFormat(name, r, o.table != (tableOptions{})); err != nil {
			return nil, "", err
		}
	}

	switch form {
	case CSV, TSV:
		pairs, err = openTable(name, r, form, o.table)
	case JSON:
		pairs = &jsonReader{text: newText(r)}
	case Redis:
		pairs = &redisReader{lines: newLineReader(r)}
	case JSONL:
		pairs = &jsonlReader{lines: newLineReader(r)}
		start, _ := startOf(r) // the next read repeats any error
		if bytes.HasPrefix(bytes.TrimSpace(start), []byte("[")) {
			err = &fileError{name + " is a JSON array, not JSON Lines",
				"pass it as FILE, without --jsonl or --form"}
		}
	}

	return pairs, form, err
}

// detectFormat detects the format of a file from its first bytes. CSV and TSV can start with
// anything, so they are recognized by the file name or by the use of table options.
func detectFormat(name string, r *bufio.Reader, table bool) (string, error) {
	window, err := r.Peek(windowBytes)
	if err != nil && !errors.Is(err, io.EOF) {
		return "", fmt.Errorf("%s: %w", name, err)
	}

	start := bytes.TrimSpace(window)
	base := strings.TrimSuffix(strings.ToLower(name), ".gz")
	switch ext := filepath.Ext(base); {
	case len(start) == 0:
		return "", &fileError{name + " is empty", "to accept empty input, use --form jsonl"}
	case ext == ".tsv", ext == ".tab":
		return TSV, nil
	case table && ext != ".csv" && isJSON(start):
		return "", &fileError{name + " is JSON, but --columns, --separator, --escapes, --quotes " +
			"and --detect-headers are for CSV and TSV only", "to choose two fields of JSON " +
			"records, convert them first: jq -c '.[] | {key: .id, value: .name}'"}
	case ext == ".csv", table:
		return CSV, nil
	case start[0] == '[':
		return JSON, nil
	case ext == ".jsonl", ext == ".ndjson":
		return JSONL, nil
	case string(start) == strings.TrimSpace(jsonform.IncompleteLine): // it is no object of pairs
		return JSONL, nil
	case start[0] == '{':
		return detectObjectFormat(start), nil
	case redisCommand.Match(start) && redisSet.Match(start):
		return Redis, nil
	case ext == ".json", ext == ".redis":
		return ext[1:], nil
	}

	return CSV, nil
}

// isJSON reports whether the beginning of a file is that of JSON arrays or objects.
func isJSON(start []byte) bool {
	if start[0] != '[' && start[0] != '{' {
		return false
	}
	for d := json.NewDecoder(bytes.NewReader(start)); ; {
		var value json.RawMessage
		if err := d.Decode(&value); err != nil {
			return errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
		}
		rest := bytes.TrimLeft(start[d.InputOffset():], " \r")
		isContainer := value[0] == '[' || value[0] == '{'
		endsLine := len(rest) == 0 || rest[0] == '\n'
		if !isContainer || !endsLine {
			return false // a row of a table whose first field looks like JSON
		}
	}
}

// A file of Redis commands starts with a command and contains a SET.
var (
	redisCommand = regexp.MustCompile(`(?i)^"?[a-z]+"?\s`)
	redisSet     = regexp.MustCompile(`(?im)^\s*"?p?set(ex)?"?[ \t]+\S+[ \t]+\S`)
)

// detectObjectFormat distinguishes JSON Lines from a single object whose members are the pairs. An
// object with the fields of a record is taken for JSON Lines; if that is wrong, the line reader
// reports it.
func detectObjectFormat(start []byte) string {
	d := json.NewDecoder(bytes.NewReader(start))
	if _, err := d.Token(); err != nil {
		return JSONL
	}

	var hasKey, hasValue bool
	for d.More() {
		name, err := d.Token()
		if err != nil {
			break
		}

		hasKey = hasKey || jsonform.IsKeyField(fmt.Sprint(name))
		hasValue = hasValue || jsonform.IsValueField(fmt.Sprint(name))

		var value json.RawMessage
		if d.Decode(&value) != nil {
			break
		}
	}

	_, err := d.Token() // the end of the object
	isComplete := err == nil
	if isComplete {
		_, err = d.Token()
	}

	isRecord := hasKey && hasValue
	isStartOfRecord := !isComplete && (hasKey || hasValue)
	hasMoreInput := isComplete && !errors.Is(err, io.EOF)
	if isRecord || isStartOfRecord || hasMoreInput {
		return JSONL
	}
	return JSON
}

// Read calls emit for every pair of a file. It calls skip for every invalid record, with its
// position, the reason and whether it counts as a failure. If the file has failures and no valid
// pair, Read returns an error instead.
func Read(ctx context.Context, name, form string, pairs Reader, emit func(Pair) error,
	skip func(place, reason string, failed bool)) error {
	// Errors are withheld until the first valid pair, because a file without one probably has
	// another format, and then gets a single error.
	var before []*pairError // errors before the first pair
	failures := 0
	found := false
	leaveOut := func(e *pairError) {
		skip(Position(name, e.line, e.column), e.reason, !e.harmless)
	}
	for found || failures < maxLeadingErrors {
		it, err := pairs.next()
		if errors.Is(err, io.EOF) {
			break
		}

		// isPair means that the error concerns one record, as opposed to the input as a whole.
		wrong, isPair := errors.AsType[*pairError](err)
		switch {
		case isPair && wrong.last && !found:
			return wrong.in(name, form)
		case isPair && wrong.last:
			wrong.reason += "; the rest of the file was not imported"
			leaveOut(wrong)
			return nil
		case isPair && (found || (wrong.harmless && len(before) >= maxLeadingErrors)):
			leaveOut(wrong)
			continue
		case isPair:
			before = append(before, wrong)
			if !wrong.harmless {
				failures++
			}
			continue
		case err != nil:
			return fmt.Errorf("%s: %w", name, err)
		}

		if !found {
			found = true
			for _, e := range before {
				leaveOut(e)
			}
		}

		it.Size = int64(len(it.Value))
		if err := emit(it); err != nil {
			return err
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
	}

	if !found && failures > 0 {
		return noPairs(name, form, before, failures)
	}
	return nil
}

// in converts e to an error about the whole file.
func (e *pairError) in(name, form string) *fileError {
	place := display.Printable([]byte(Position(name, e.line, e.column)))
	return &fileError{place + ": " + display.Escape(e.reason), formatHints[form]}
}

// noPairs returns the error for a file without a valid pair.
func noPairs(name, form string, before []*pairError, failures int) error {
	first := before[slices.IndexFunc(before, func(e *pairError) bool { return !e.harmless })]
	whole := first.in(name, form)
	if failures > 1 {
		whole.reason += fmt.Sprintf("; none of the %d records is valid", failures)
	}
	return whole
}

// Position formats a position in a file as compilers do.
func Position(file string, line, column int) string {
	if column == 0 {
		return fmt.Sprintf("%s:%d", file, line)
	}
	return fmt.Sprintf("%s:%d:%d", file, line, column)
}

// Pair is a key-value pair that is being imported. In a directory import, Value is empty and the
// importer loads it from File.
type Pair struct {
	Key     []byte
	Value   []byte
	Expires time.Time // zero if the value does not expire
	File    string    // path relative to the imported directory, if any
	Size    int64
	// Siblings are the older values of the key that are concurrent with Value, the newest first.
	Siblings []jsonform.Sibling
	// IsRaw means that the pair is stored as it is, even if it has the form of a part or of the
	// root of a large hash. It is set for every pair with siblings.
	IsRaw bool

	Line, Column int // position in the input; Column 0 means the whole line
}
