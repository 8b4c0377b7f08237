package jsonform

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"

	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// PairJSON is the JSON form of a pair. A key or value that is not valid UTF-8, which a JSON string
// cannot hold, is encoded as base64 in key_b64 or value_b64.
type PairJSON struct {
	Key         *string `json:"key,omitempty"`
	KeyBase64   []byte  `json:"key_b64,omitempty"`
	Value       *string `json:"value,omitempty"`
	ValueBase64 []byte  `json:"value_b64,omitempty"`
	Expires     string  `json:"expires,omitempty"` // absent if the value does not expire
}

// KeyJSON returns the JSON form of a key without a value.
func KeyJSON(key []byte) (p PairJSON) {
	if s := string(key); utf8.ValidString(s) {
		p.Key = &s
	} else {
		p.KeyBase64 = key
	}
	return p
}

// MakePairJSON returns the JSON form of a pair that does not expire.
func MakePairJSON(key, value []byte) PairJSON {
	p := KeyJSON(key)
	if s := string(value); utf8.ValidString(s) {
		p.Value = &s
	} else {
		p.ValueBase64 = value
	}
	return p
}

// ExpiringPairJSON is like MakePairJSON for a value with the expiry time end, unless end is zero.
func ExpiringPairJSON(key, value []byte, end time.Time) PairJSON {
	p := MakePairJSON(key, value)
	if !end.IsZero() {
		p.Expires = end.UTC().Format(time.RFC3339Nano)
	}
	return p
}

// NotText is the message for input that is not valid UTF-8.
const NotText = "invalid text encoding; specify --encoding (such as windows-1252) or save the " +
	"file as UTF-8"

// Record is a parsed line of JSON Lines.
type Record struct {
	Key     []byte
	Value   []byte
	Expires time.Time // zero if the value does not expire
	// Siblings are the older values of the key that are concurrent with Value, the newest first.
	Siblings []Sibling
	IsRaw    bool // the record has "raw":true, or siblings
}

// Sibling is one of the concurrent values of a key.
type Sibling struct {
	Value   []byte
	Expires time.Time // zero if the value does not expire
}

// IncompleteLine ends the JSON Lines of an export that has failed, so that their reader fails too.
const IncompleteLine = `{"error":"the export is incomplete"}` + "\n"

// ParsePair is like ParseRecord, for a caller that cannot store siblings. end is the expiry time,
// or zero if there is none.
func ParsePair(line []byte) (key, value []byte, end time.Time, err error) {
	p, err := ParseRecord(line)
	if len(p.Siblings) > 0 {
		return nil, nil, end, errors.New("the record has siblings; load it with kvd import")
	}
	return p.Key, p.Value, p.Expires, err
}

// ParseRecord parses one JSON Lines record, which has the form of a ValuesJSON.
func ParseRecord(line []byte) (Record, error) {
	if err := checkObject(line); err != nil {
		return Record{}, err
	}

	p, siblings, err := parseObject(line)
	if err == nil && siblings != nil {
		p.Siblings, err = parseSiblings(p.Key, siblings)
	}
	if err != nil {
		return Record{}, err
	}
	p.IsRaw = p.IsRaw || len(p.Siblings) > 0
	return p, nil
}

// ParseKey parses a line that has the form of KeyJSON. The result may be a part of line.
func ParseKey(line []byte) ([]byte, error) {
	// Most keys need no escapes, and so no parser.
	key, hasStart := bytes.CutPrefix(line, []byte(`{"key":"`))
	key, hasEnd := bytes.CutSuffix(key, []byte(`"}`))
	isPlain := isPrintableASCII(key) && !bytes.ContainsAny(key, `"\`)
	if hasStart && hasEnd && len(key) > 0 && isPlain {
		return slices.Clip(key), nil
	}

	if err := checkObject(line); err != nil {
		return nil, err
	}

	var e txnEntry
	for name, raw, rest := nextMember(line[1:]); name != nil; name, raw, rest = nextMember(rest) {
		if err := e.pairFields.set(name, raw); err != nil {
			return nil, err
		}
	}
	for i := fieldValue; i < len(fieldNames); i++ {
		if e.pairFields[i] != nil {
			return nil, fmt.Errorf("unexpected field %q", fieldNames[i])
		}
	}
	return e.key()
}

// checkObject returns an error unless a line is one valid JSON object.
func checkObject(line []byte) error {
	switch {
	case !utf8.Valid(line):
		return errors.New(NotText + "; put binary data in key_b64 or value_b64")
	case len(line) == 0 || line[0] != '{':
		return fmt.Errorf("invalid record: %s is not a JSON object", display.Abbreviate(line))
	case !json.Valid(line):
		return notJSON(line)
	}
	return nil
}

// parseObject parses a valid JSON object, except for the array of its siblings, which it returns as
// it is. It splits the object into its members itself, because json.Unmarshal would silently accept
// a duplicate field.
func parseObject(object []byte) (p Record, siblings []byte, err error) {
	var fields pairFields
	for name, raw, rest := nextMember(object[1:]); name != nil; name, raw, rest = nextMember(rest) {
		switch {
		case string(name) == `"error"` && raw[0] == '"':
			return p, nil, fmt.Errorf("the input lacks data, because the export or listing that "+
				"wrote it has failed (%s); repeat that", display.Abbreviate(raw[1:len(raw)-1]))
		case string(name) == `"raw"` && string(raw) == "true" && !p.IsRaw:
			p.IsRaw = true
		case string(name) != `"siblings"`:
			err = fields.set(name, raw)
		case siblings != nil:
			err = fmt.Errorf("duplicate field %s", name)
		case raw[0] == '[':
			siblings = raw
		case raw[0] != 'n':
			err = fmt.Errorf("%s must be an array of records", name)
		}
		if err != nil {
			return p, nil, fmt.Errorf("invalid record: %w", err)
		}
	}

	if p.Key, p.Value, err = fields.pair(); err == nil {
		p.Expires, err = fields.end()
	}
	return p, siblings, err
}

// parseSiblings parses a valid JSON array of records with the given key.
func parseSiblings(key, array []byte) (siblings []Sibling, _ error) {
	for rest := array[1:]; ; {
		rest = skipPunctuation(rest)
		switch {
		case rest[0] == ']':
			return siblings, nil
		case rest[0] != '{':
			return nil, errors.New(`invalid record: "siblings" must be an array of records`)
		case len(siblings) == version.MaxMergedSiblings:
			return nil, fmt.Errorf("invalid record: more than %d siblings", len(siblings))
		}

		n := containerBytes(rest)
		p, nested, err := parseObject(rest[:n])
		if err == nil && (nested != nil || !bytes.Equal(p.Key, key)) {
			err = errors.New("it must have the key of its record, and no siblings of its own")
		}
		if err != nil {
			return nil, fmt.Errorf("sibling %d: %w", len(siblings)+1, err)
		}
		siblings = append(siblings, Sibling{p.Value, p.Expires})
		rest = rest[n:]
	}
}

// notJSON explains why a line that begins with { is not a valid JSON object.
func notJSON(line []byte) error {
	var whole json.RawMessage
	err := json.Unmarshal(line, &whole)
	at := int64(0)
	if syntax, ok := errors.AsType[*json.SyntaxError](err); ok {
		at = syntax.Offset
	}
	switch {
	case strings.Contains(err.Error(), "after top-level value"):
		return errors.New("more than one object on the line")
	case at >= int64(len(line)):
		return errors.New("invalid record: the line ends in the middle of an object")
	}
	return fmt.Errorf("invalid JSON at byte %d: %w", at, withDepthLimit(err))
}

// withDepthLimit adds the figure to the error of package json for nesting that is too deep. That
// package exports neither the error nor its limit.
func withDepthLimit(err error) error {
	if strings.Contains(err.Error(), "exceeded max depth") {
		return fmt.Errorf("%w: the limit is 10,000 levels", err)
	}
	return err
}

// nextMember splits the next member off the body of a valid object whose values so far were
// strings, arrays, true or null. name is nil if there is none. Any other value is returned together
// with the rest of the input.
func nextMember(b []byte) (name, value, rest []byte) {
	b = skipPunctuation(b)
	if b[0] != '"' {
		return nil, nil, nil
	}
	n := stringBytes(b)
	name = b[:n]
	b = skipPunctuation(b[n:])
	n = len(b)
	switch b[0] {
	case '"':
		n = stringBytes(b)
	case '[':
		n = containerBytes(b)
	case 'n', 't':
		n = len("null") // or "true"
	}
	return name, b[:n], b[n:]
}

// skipPunctuation returns valid JSON from its next name, value or closing bracket. bytes.TrimLeft
// would build a set for each call.
func skipPunctuation(b []byte) []byte {
	for b[0] <= ' ' || b[0] == ',' || b[0] == ':' {
		b = b[1:]
	}
	return b
}

// containerBytes is the length of the valid JSON array or object at the start of b.
func containerBytes(b []byte) int {
	for i, depth := 0, 0; ; i++ {
		switch b[i] {
		case '"':
			i += stringBytes(b[i:]) - 1
		case '[', '{':
			depth++
		case ']', '}':
			depth--
		}
		if depth == 0 {
			return i + 1
		}
	}
}

// stringBytes is the length of the JSON string at the start of b, with its quotes.
func stringBytes(b []byte) int {
	for i := 1; ; i++ {
		switch b[i] {
		case '"':
			return i + 1
		case '\\':
			i++ // the character that is escaped
		}
	}
}

// The fields of a pair as a JSON object.
const (
	fieldKey = iota
	fieldKeyBase64
	fieldValue
	fieldValueBase64
	fieldExpires
)

var fieldNames = [...]string{"key", "key_b64", "value", "value_b64", "expires"}

// fieldOf returns the field with the given name, in any case, or -1.
func fieldOf(name string) int {
	return slices.IndexFunc(fieldNames[:], func(field string) bool {
		return strings.EqualFold(field, name)
	})
}

// IsKeyField reports whether a member with the given name holds the key of a record.
func IsKeyField(name string) bool {
	field := fieldOf(name)
	return field == fieldKey || field == fieldKeyBase64
}

// IsValueField reports whether a member with the given name holds the value of a record.
func IsValueField(name string) bool {
	field := fieldOf(name)
	return field == fieldValue || field == fieldValueBase64
}

// maxWordBytes limits the name of a field, a time and a number, with room for escapes. Longer text
// is not parsed, because the parsers copy it, and quote it in their errors.
const maxWordBytes = 200

// pairFields holds the fields of a JSON record. An absent field is nil.
type pairFields [len(fieldNames)][]byte

// set stores one member, given as raw JSON.
func (p *pairFields) set(name, raw []byte) error {
	if len(name) > maxWordBytes {
		return fmt.Errorf("unknown field %s: a name has at most %d bytes",
			display.Abbreviate(name[1:]), maxWordBytes)
	}
	text, err := Unquote(name)
	if err != nil {
		return err
	}

	i := fieldOf(string(text))
	switch {
	case i < 0:
		return fmt.Errorf("unknown field %q", text)
	case p[i] != nil:
		return fmt.Errorf("duplicate field %s", name)
	case string(raw) == "null":
		return nil
	case raw[0] != '"' && i == fieldExpires:
		return errors.New(notTime([]byte(KindOf(raw[0]))))
	case raw[0] != '"':
		return fmt.Errorf("%s is %s but must be a string; convert it with jq -c '.%s |= tostring'",
			name, KindOf(raw[0]), text)
	}

	if i == fieldKeyBase64 || i == fieldValueBase64 {
		p[i] = []byte{}
		if err = json.Unmarshal(raw, &p[i]); err != nil {
			err = fmt.Errorf("%s is not base64: %w", name, err)
		}
		return err
	}
	p[i], err = Unquote(raw)
	return err
}

// KindOf names the type of a JSON value from its first byte.
func KindOf(first byte) string {
	switch first {
	case 't', 'f':
		return "a boolean"
	case '{':
		return "an object"
	case '[':
		return "an array"
	}
	return "a number"
}

// Unquote returns the text that a JSON string stands for.
func Unquote(raw []byte) ([]byte, error) {
	if bytes.IndexByte(raw, '\\') < 0 {
		return append([]byte{}, raw[1:len(raw)-1]...), nil
	}
	if half := LoneSurrogate(raw); half != "" {
		return nil, fmt.Errorf("%s is an unpaired surrogate; put binary data in key_b64 or "+
			"value_b64", half)
	}
	var s string
	err := json.Unmarshal(raw, &s)
	return []byte(s), err
}

// pair returns the key and the value of the record.
func (p *pairFields) pair() (key, value []byte, err error) {
	switch {
	case (p[fieldKey] == nil) == (p[fieldKeyBase64] == nil):
		return nil, nil, errors.New(`exactly one of "key" and "key_b64" must be set`)
	case (p[fieldValue] == nil) == (p[fieldValueBase64] == nil):
		return nil, nil, errors.New(`exactly one of "value" and "value_b64" must be set`)
	case p[fieldKey] == nil:
		key = p[fieldKeyBase64]
	default:
		key = p[fieldKey]
	}
	value = p[fieldValue]
	if value == nil {
		value = p[fieldValueBase64]
	}
	return key, value, nil
}

// end returns the expiry time, or zero if there is none.
func (p *pairFields) end() (time.Time, error) { return ParseExpires(p[fieldExpires]) }

// ParseExpires parses the text of an expiry time. It returns the zero time for nil.
func ParseExpires(text []byte) (time.Time, error) {
	if text == nil {
		return time.Time{}, nil
	}
	if len(text) > maxWordBytes {
		return time.Time{}, errors.New(notTime(text))
	}
	t, err := parseTime(string(text))
	if err != nil || t.UnixMilli() > wire.MaxExpires {
		return t, errors.New(notTime(text))
	}
	return t, nil
}

// zoneLayouts are the ways in which databases write a time zone. Abbreviations such as CST are
// ambiguous, and time.Parse would take an unknown one for UTC.
var zoneLayouts = []string{"Z07:00", "", "Z07", "Z0700", " Z07:00", " Z07", " Z0700", " UTC"}

// parseTime parses a time in RFC 3339 format, or as databases and spreadsheets write it: with a
// space in place of the T, and with optional seconds and zone. A time without a zone is in UTC.
func parseTime(text string) (t time.Time, err error) {
	if n := len(time.DateOnly); len(text) > n && text[n] == ' ' {
		text = text[:n] + "T" + text[n+1:]
	}
	for _, zone := range zoneLayouts {
		for _, layout := range []string{"2006-01-02T15:04:05", "2006-01-02T15:04"} {
			if t, err = time.Parse(layout+zone, text); err == nil {
				return t, nil
			}
		}
	}
	return t, err
}

func notTime(expires []byte) string {
	return fmt.Sprintf("expires is %s but must be a time such as 2030-01-31T18:00:00Z, no later "+
		"than the year 9999", display.Abbreviate(expires))
}

// LoneSurrogate returns the first escape in well-formed JSON text that is one half of a surrogate
// pair without the other, or "" if there is none. The decoder would replace it by U+FFFD.
func LoneSurrogate(line []byte) string {
	const escapeBytes = len(`\uXXXX`)
	for i := 0; i < len(line); i++ {
		if line[i] != '\\' {
			continue
		}

		first := escaped(line[i:])
		switch {
		case first < 0:
			i++ // the character that is escaped, which may be a backslash
		case !utf16.IsSurrogate(first):
			i += escapeBytes - 1
		case utf16.DecodeRune(first, escaped(line[i+escapeBytes:])) == unicode.ReplacementChar:
			return string(line[i : i+escapeBytes])
		default:
			i += 2*escapeBytes - 1
		}
	}

	return ""
}

// escaped returns what the escape \uXXXX at the start of b stands for, -1 if there is none.
func escaped(b []byte) rune {
	if len(b) < 6 || b[0] != '\\' || b[1] != 'u' {
		return -1
	}
	n, err := strconv.ParseUint(string(b[2:6]), 16, 16)
	if err != nil {
		return -1
	}
	return rune(n)
}

// ValuesJSON is a key with its values.
type ValuesJSON struct {
	PairJSON
	Siblings []PairJSON `json:"siblings,omitempty"` // values besides the first
}

// MakeValuesJSON returns the JSON form of a read that has found at least one value.
func MakeValuesJSON(key []byte, v client.Values) ValuesJSON {
	j := ValuesJSON{PairJSON: ExpiringPairJSON(key, v.All[0], frontend.ExpiryOf(v, 0))}
	for i := 1; i < len(v.All); i++ {
		j.Siblings = append(j.Siblings, ExpiringPairJSON(key, v.All[i], frontend.ExpiryOf(v, i)))
	}
	return j
}
