package formats

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/jsonform"
)

// jsonReader reads objects whose members are pairs, and arrays whose elements are either JSON Lines
// records or [key, value] arrays. It holds only one pair in memory, so a file may be a single line
// of any length.
type jsonReader struct {
	text   *text
	within byte // the enclosing { or [; 0 at the top level
	begun  bool // a pair was just read, so a comma or the closing bracket must follow
	raw    []byte
}

func (j *jsonReader) next() (Pair, error) {
	for {
		b, err := j.skipSpace()
		if errors.Is(err, io.EOF) && j.within != 0 {
			return Pair{}, j.truncated()
		}
		if err != nil {
			return Pair{}, err
		}

		end := j.within + 2 // in ASCII, } and ] come two places after { and [
		switch {
		case j.within == 0 && j.text.skipMark(): // another file begins
		case j.within == 0 && b != '{' && b != '[':
			return Pair{}, j.fatalError("expected an object or an array")
		case j.within == 0:
			j.within = b
			j.begun = false
			_, err = j.text.read()
		case b == end:
			j.within = 0
			_, err = j.text.read()
		case !j.begun:
			j.begun = true
			return j.pair()
		case b != ',':
			return Pair{}, j.fatalError("expected a comma")
		default:
			if _, err = j.text.read(); err == nil {
				b, err = j.skipSpace()
			}
			if err == nil && b == end {
				return Pair{}, j.fatalError("trailing comma")
			}
			j.begun = false // the comma is consumed, as before the first pair
		}

		if err != nil && !errors.Is(err, io.EOF) {
			return Pair{}, err
		}
	}
}

// pair reads one member of an object or one element of an array.
func (j *jsonReader) pair() (it Pair, err error) {
	line, column := j.text.line, j.text.column
	raw, err := j.value()
	if err != nil {
		return it, err
	}

	var wrong error // only this pair is invalid, and reading can continue with the next
	if j.within == '[' {
		it, wrong = parseElement(raw)
	} else {
		it.Key, wrong = parseText(raw)
		if b, err := j.skipSpace(); err == nil && b != ':' {
			return it, j.fatalError("expected a colon and a value")
		}

		if _, err = j.text.read(); err == nil {
			_, err = j.skipSpace()
		}
		if err == nil || errors.Is(err, io.EOF) { // value reports an unexpected end of file
			raw, err = j.value()
		}
		if err != nil {
			return it, err
		}

		if wrong == nil {
			it.Value, wrong = parseText(raw)
			if wrong != nil {
				wrong = fmt.Errorf("%s: %w", display.Abbreviate(it.Key), wrong)
			}
		}
	}

	if wrong != nil {
		return it, &pairError{line: line, column: column, reason: wrong.Error()}
	}
	it.Line, it.Column = line, column
	return it, nil
}

// parseElement returns the pair that an element of an array stands for.
func parseElement(raw []byte) (it Pair, err error) {
	if err := checkJSON(raw); err != nil {
		return it, err
	}
	if raw[0] != '[' {
		return parseRecord(raw)
	}

	// The elements are taken one by one, because there may be millions.
	var both [][]byte
	d := jsontext.NewDecoder(bytes.NewBuffer(raw), json.DefaultOptionsV1())
	_, _ = d.ReadToken() // the bracket
	for d.PeekKind() != ']' {
		if len(both) == 2 {
			return it, errors.New("expected [key, value], found an array with more than 2 elements")
		}
		element, err := d.ReadValue()
		if err != nil {
			return it, err
		}
		end := int(d.InputOffset()) // element is valid only until the next call
		both = append(both, raw[end-len(element):end])
	}
	if len(both) != 2 {
		return it, fmt.Errorf("expected [key, value], found an array with %s",
			display.Plural(len(both), "element"))
	}

	if it.Key, err = parseText(both[0]); err == nil {
		it.Value, err = parseText(both[1])
	}
	return it, err
}

// parseText returns a string as its text, and a number or a boolean as it is written.
func parseText(raw []byte) ([]byte, error) {
	if err := checkJSON(raw); err != nil {
		return nil, err
	}
	switch raw[0] {
	case '"':
		return jsonform.Unquote(raw)
	case '{', '[', 'n':
		return nil, fmt.Errorf("%s is not a string; convert the values with "+
			"jq 'map_values(tostring)'", display.Abbreviate(raw))
	}
	return bytes.Clone(raw), nil
}

func checkJSON(raw []byte) error {
	switch {
	case len(raw) > maxPairBytes:
		return fmt.Errorf("JSON value is longer than %d bytes", maxPairBytes)
	case !utf8.Valid(raw):
		return errors.New(jsonform.NotText)
	case !json.Valid(raw):
		return fmt.Errorf("%s is not valid JSON", display.Abbreviate(raw))
	}
	return nil
}

// value returns the raw text of the next value, without validating it. The result is valid until
// the next call.
func (j *jsonReader) value() ([]byte, error) {
	j.raw = j.raw[:0]
	depth := 0
	quoted := false
	escaped := false
	for {
		if quoted && !escaped {
			j.add(j.text.until(&quotedStops)...)
		}

		if depth == 0 && !quoted { // a literal or number ends only at the following byte
			b, err := j.text.peek()
			ends := err == nil && strings.IndexByte(" \t\r\n,:]}", b) >= 0
			switch {
			case ends && len(j.raw) == 0:
				return nil, j.fatalError("expected a value")
			case ends, errors.Is(err, io.EOF) && len(j.raw) > 0:
				return j.raw, nil
			}
		}

		b, err := j.text.read()
		if errors.Is(err, io.EOF) {
			return nil, j.truncated()
		}
		if err != nil {
			return nil, err
		}

		j.add(b)
		switch {
		case escaped:
			escaped = false
		case quoted && b == '\\':
			escaped = true
		case b == '"':
			quoted = !quoted
		case quoted: // brackets in a string do not count
		case b == '{', b == '[':
			depth++
		case b == '}', b == ']':
			depth--
		}

		if depth == 0 && !quoted && strings.IndexByte(`"}]`, b) >= 0 {
			return j.raw, nil
		}
	}
}

// add appends to the value. It stops just past maxPairBytes, which is enough to detect an overlong
// value.
func (j *jsonReader) add(b ...byte) {
	if len(j.raw) <= maxPairBytes {
		j.raw = append(j.raw, b...)
	}
}

// skipSpace skips whitespace and returns the next byte without consuming it.
func (j *jsonReader) skipSpace() (byte, error) {
	for {
		b, err := j.text.peek()
		if err != nil || strings.IndexByte(" \t\r\n", b) < 0 {
			return b, err
		}
		_, _ = j.text.read() // cannot fail after peek
	}
}

// fatalError returns an error at the current position after which reading cannot continue.
func (j *jsonReader) fatalError(reason string) error {
	return &pairError{line: j.text.line, column: j.text.column, last: true,
		reason: "invalid JSON: " + reason}
}

func (j *jsonReader) truncated() error {
	return j.fatalError("the file ends in the middle of " + jsonform.KindOf(j.within))
}
