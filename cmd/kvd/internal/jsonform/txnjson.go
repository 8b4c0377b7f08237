package jsonform

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// ParseTxn parses the JSON form of a transaction:
//
//	{"checks": [{"key": "a", "version": "7"}, {"key": "b", "exists": false}],
//	 "reads":  [{"key": "a"}],
//	 "writes": [{"key": "a", "delete": true}, {"key": "b", "value": "v", "ttl": "1h"}]}
//
// It rejects unknown and repeated fields, because ignoring one could drop a condition.
func ParseTxn(text []byte) (t client.Txn, err error) {
	text = bytes.TrimPrefix(text, []byte("\ufeff")) // some editors add a byte order mark
	if !utf8.Valid(text) {
		return t, errors.New(NotText + "; put binary data in key_b64 or value_b64")
	}
	if !json.Valid(text) {
		err := json.Unmarshal(text, new(json.RawMessage))
		return t, fmt.Errorf("invalid JSON: %w", withDepthLimit(err))
	}

	d := json.NewDecoder(bytes.NewReader(text))
	err = eachField(d, []string{"checks", "reads", "writes"}, func(list string) (err error) {
		switch list {
		case "checks":
			t.Checks, err = parseList(d, list, checkFields, (*txnEntry).check)
		case "reads":
			t.Reads, err = parseList(d, list, readFields, (*txnEntry).key)
		default:
			t.Writes, err = parseList(d, list, writeFields, (*txnEntry).write)
		}
		return err
	})
	return t, err
}

// MaxTxnEntries is the largest number of checks, reads and writes that ParseTxn allocates.
const MaxTxnEntries = 3 * wire.MaxStandaloneTxnKeys

// The fields of the entries in a transaction.
var (
	checkFields = []string{"key", "key_b64", "exists", "value", "value_b64", "version", "revision",
		"at_least", "at_most"}
	readFields  = []string{"key", "key_b64"}
	writeFields = []string{"key", "key_b64", "value", "value_b64", "delete", "add", "ttl",
		"expires"}
)

// eachField reads an object. It calls fn after the name of each field, to read the value.
func eachField(d *json.Decoder, allowed []string, fn func(name string) error) error {
	if token, _ := d.Token(); token != json.Delim('{') {
		return errors.New("expected a JSON object with fields such as " +
			strings.Join(allowed, ", "))
	}

	var seen []string
	for d.More() {
		token, _ := d.Token() // the text is valid JSON
		name, _ := token.(string)
		if !slices.Contains(allowed, name) {
			return fmt.Errorf("unknown field %.100q; valid fields: %s", name,
				strings.Join(allowed, ", "))
		}
		if slices.Contains(seen, name) {
			return fmt.Errorf("duplicate field %q", name)
		}
		seen = append(seen, name)
		if err := fn(name); err != nil {
			return err
		}
	}
	_, err := d.Token()
	return err
}

// parseList reads an array of entries. null is an empty array.
func parseList[T any](d *json.Decoder, name string, fields []string,
	convert func(*txnEntry) (T, error)) (list []T, err error) {
	switch token, err := d.Token(); {
	case err == nil && token == nil:
		return nil, nil
	case token != json.Delim('['):
		return nil, fmt.Errorf("%s must be an array", name)
	}

	for d.More() {
		if len(list) == wire.MaxStandaloneTxnKeys {
			return nil, fmt.Errorf("%w: it has more than %d %s", client.ErrTxnTooLarge, len(list),
				name)
		}

		var e txnEntry
		var item T
		err = eachField(d, fields, func(name string) error { return e.set(d, name) })
		if err == nil {
			item, err = convert(&e)
		}
		if err != nil {
			return nil, fmt.Errorf("%s[%d]: %w", name, len(list), err)
		}
		list = append(list, item)
	}
	_, err = d.Token()
	return list, err
}

// txnEntry holds the fields of a check, a read or a write. A field that is null counts as absent.
type txnEntry struct {
	pairFields
	scalars map[string]string // the other fields, without quotes
}

func (e *txnEntry) set(d *json.Decoder, name string) error {
	var raw json.RawMessage
	if err := d.Decode(&raw); err != nil || string(raw) == "null" {
		return err
	}
	if slices.Contains(fieldNames[:], name) {
		return e.pairFields.set([]byte(`"`+name+`"`), raw)
	}
	if len(raw) > maxWordBytes {
		return fmt.Errorf("%s is longer than %d bytes", name, maxWordBytes)
	}
	if e.scalars == nil {
		e.scalars = map[string]string{}
	}
	e.scalars[name] = strings.Trim(string(raw), `"`)
	return nil
}

// either returns a field that has a plain and a base64 form, or nil if neither is set. The argument
// is the index of the plain form in pairFields (pairjson.go), and the base64 form follows it.
func (e *txnEntry) either(text int) ([]byte, error) {
	plain := e.pairFields[text]
	encoded := e.pairFields[text+1]
	if plain != nil && encoded != nil {
		return nil, fmt.Errorf("%s and %s cannot both be set", fieldNames[text], fieldNames[text+1])
	}
	if plain != nil {
		return plain, nil
	}
	return encoded, nil
}

func (e *txnEntry) key() ([]byte, error) {
	key, err := e.either(fieldKey)
	if err == nil && len(key) == 0 {
		err = errors.New("key or key_b64 must be set, and must not be empty")
	}
	return key, err
}

func (e *txnEntry) flag(name string) (bool, error) {
	text, isSet := e.scalars[name]
	if isSet && text != "true" && text != "false" {
		return false, fmt.Errorf("%s must be true or false", name)
	}
	return text == "true", nil
}

// integer returns a field that is set, and must be an int64.
func (e *txnEntry) integer(name string) (int64, error) {
	n, err := strconv.ParseInt(e.scalars[name], 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%s must be a signed 64-bit integer, such as 1 or -3", name)
	}
	return n, nil
}

// check converts the entry to a check, which must have exactly one condition.
func (e *txnEntry) check() (c client.Check, err error) {
	c.Key, err = e.key()
	if err != nil {
		return c, err
	}

	value, err := e.either(fieldValue)
	if err != nil {
		return c, err
	}
	if value != nil && len(e.scalars) == 0 {
		c.If = client.IfValue(value)
		return c, nil
	}
	if value != nil || len(e.scalars) != 1 {
		return c, errors.New("a check needs exactly one of exists, value, value_b64, version, " +
			"revision, at_least and at_most")
	}

	for name := range e.scalars {
		c.If, err = e.condition(name)
	}
	return c, err
}

// condition converts the field of a check that is not a key or a value.
func (e *txnEntry) condition(name string) (client.Condition, error) {
	switch name {
	case "exists":
		if exists, err := e.flag(name); !exists {
			return client.IfAbsent, err
		}
		return client.IfPresent, nil
	case "at_least":
		n, err := e.integer(name)
		return client.IfAtLeast(n), err
	case "at_most":
		n, err := e.integer(name)
		return client.IfAtMost(n), err
	}

	at, err := strconv.ParseUint(e.scalars[name], 10, 64)
	if err != nil {
		err = fmt.Errorf("%s must be the %[1]s of the key in an earlier result", name)
	}
	if name == "revision" {
		return client.IfRevision(at), err
	}
	return client.IfVersion(at), err
}

func (e *txnEntry) write() (w client.TxnWrite, err error) {
	w.Key, err = e.key()
	if err != nil {
		return w, err
	}

	w.Value, err = e.either(fieldValue)
	if err != nil {
		return w, err
	}

	w.Delete, err = e.flag("delete")
	if err != nil {
		return w, err
	}
	if _, w.Add = e.scalars["add"]; w.Add {
		if w.By, err = e.integer("add"); err != nil {
			return w, err
		}
	}
	if isOther := w.Delete || w.Add; isOther == (w.Value != nil) || (w.Delete && w.Add) {
		return w, errors.New(`a write needs exactly one of value, value_b64, add and ` +
			`"delete": true`)
	}

	if text, isSet := e.scalars["ttl"]; isSet {
		w.TTL, err = frontend.ParseLifetime(text)
		if err != nil {
			return w, fmt.Errorf("ttl %w", err)
		}
	}

	w.Expires, err = e.end() // parses the field "expires"
	if err == nil && w.Expires.IsZero() &&
		e.pairFields[fieldExpires] != nil { // the zero time would mean never
		err = errors.New("expires must be in the future")
	}
	return w, err
}

// TxnResultJSON is the JSON form of the result of a transaction.
type TxnResultJSON struct {
	// Error and FailedCheck, an index, are set if a check was not met.
	Error       string         `json:"error,omitempty"`
	FailedCheck *int           `json:"failed_check,omitempty"`
	Reads       []KeyStateJSON `json:"reads"`
	Writes      []KeyStateJSON `json:"writes"`
}

// KeyStateJSON is a key in a TxnResultJSON. The numbers are strings, because many JSON parsers
// round integers above 2^53.
type KeyStateJSON struct {
	PairJSON
	Version  uint64 `json:"version,string"`
	Revision uint64 `json:"revision,string"`
}

// MakeTxnResultJSON describes the outcome of t. It returns false if err is an error other than a
// check that was not met.
func MakeTxnResultJSON(t client.Txn, r client.TxnResult, err error) (j TxnResultJSON, ok bool) {
	if unmet, isUnmet := errors.AsType[*client.CheckError](err); isUnmet {
		j.Error = unmet.Error()
		j.FailedCheck = &unmet.Index
		r = unmet.TxnResult
	} else if err != nil {
		return j, false
	}

	j.Reads = []KeyStateJSON{}
	j.Writes = []KeyStateJSON{}
	for i, s := range r.Reads {
		j.Reads = append(j.Reads, keyStateJSON(t.Reads[i], s, s.Version > 0))
	}
	for i, s := range r.Writes {
		j.Writes = append(j.Writes, keyStateJSON(t.Writes[i].Key, s, t.Writes[i].Add))
	}
	return j, true
}

func keyStateJSON(key []byte, s client.KeyState, withValue bool) KeyStateJSON {
	pair := ExpiringPairJSON(key, s.Value, s.Expires)
	if !withValue {
		pair.Value = nil
	}
	return KeyStateJSON{pair, s.Version, s.Revision}
}
