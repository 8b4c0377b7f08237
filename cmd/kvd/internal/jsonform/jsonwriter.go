package jsonform

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"io"
	"strconv"
	"time"
	"unicode/utf8"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/client"
)

// jsonChunkBytes is how much of a key or value is encoded at a time. It is a multiple of three, so
// that only the last chunk of base64 has padding.
const jsonChunkBytes = 3 << 10

// JSONWriter writes the same lines as encoding/json does for PairJSON, ValuesJSON and
// TxnResultJSON without HTML escaping, but in constant memory. Such a line can be six times as
// large as its values. After an error, it writes nothing more.
type JSONWriter struct {
	out     io.Writer
	err     error
	chunk   bytes.Buffer
	encoder *json.Encoder // writes to chunk
}

// NewJSONWriter returns a writer to out, which should be buffered.
func NewJSONWriter(out io.Writer) *JSONWriter {
	w := &JSONWriter{out: out}
	w.encoder = json.NewEncoder(&w.chunk)
	w.encoder.SetEscapeHTML(false)
	return w
}

// Key writes the line of KeyJSON.
func (w *JSONWriter) Key(key []byte) error {
	w.field(`{"key`, key)
	w.text("}\n")
	return w.err
}

// Values writes the line of MakeValuesJSON.
func (w *JSONWriter) Values(key []byte, v client.Values) error {
	w.values(key, v)
	w.text("}\n")
	return w.err
}

// Pair writes the line of ExpiringPairJSON.
func (w *JSONWriter) Pair(key, value []byte, end time.Time) error {
	w.pair(key, value, end)
	w.text("}\n")
	return w.err
}

// Raw writes a line from which ParseRecord returns a Record with IsRaw.
func (w *JSONWriter) Raw(key []byte, v client.Values) error {
	w.values(key, v)
	if len(v.All) == 1 { // siblings imply it
		w.text(`,"raw":true`)
	}
	w.text("}\n")
	return w.err
}

// ReadJSON is the result for one key of a read of many. A key that does not exist has no value.
type ReadJSON struct {
	ValuesJSON
	ETag string `json:"etag,omitempty"` // without its quotes
}

// Read writes the line of a ReadJSON. etag must need no escapes.
func (w *JSONWriter) Read(key []byte, v client.Values, etag string) error {
	if len(v.All) == 0 {
		w.field(`{"key`, key)
	} else {
		w.values(key, v)
	}
	if etag != "" {
		w.text(`,"etag":"`)
		w.text(etag)
		w.text(`"`)
	}
	w.text("}\n")
	return w.err
}

// values writes a ValuesJSON without its closing brace.
func (w *JSONWriter) values(key []byte, v client.Values) {
	w.pair(key, v.All[0], frontend.ExpiryOf(v, 0))
	for i := 1; i < len(v.All); i++ {
		if i == 1 {
			w.text(`,"siblings":[`)
		} else {
			w.text(",")
		}
		w.pair(key, v.All[i], frontend.ExpiryOf(v, i))
		w.text("}")
	}
	if len(v.All) > 1 {
		w.text("]")
	}
}

// Object writes any Go value as one line of JSON. It buffers the whole line, so v should be small.
func (w *JSONWriter) Object(v any) error {
	w.chunk.Reset()
	if w.err == nil {
		w.err = w.encoder.Encode(v)
	}
	w.text(w.chunk.String())
	return w.err
}

// TxnResult writes the line of MakeTxnResultJSON. failure must be nil or a *client.CheckError.
func (w *JSONWriter) TxnResult(t client.Txn, r client.TxnResult, failure error) error {
	w.text("{")
	if unmet, ok := errors.AsType[*client.CheckError](failure); ok {
		r = unmet.TxnResult
		w.field(`"error`, bytes.ToValidUTF8([]byte(unmet.Error()), []byte("\ufffd")))
		w.text(`,"failed_check":` + strconv.Itoa(unmet.Index) + ",")
	}

	w.text(`"reads":[`)
	for i, s := range r.Reads {
		w.keyState(i, t.Reads[i], s, s.Version > 0)
	}

	w.text(`],"writes":[`)
	for i, s := range r.Writes {
		w.keyState(i, t.Writes[i].Key, s, t.Writes[i].Add)
	}
	w.text("]}\n")
	return w.err
}

// keyState writes element i of an array of KeyStateJSON.
func (w *JSONWriter) keyState(i int, key []byte, s client.KeyState, withValue bool) {
	if i > 0 {
		w.text(",")
	}
	w.field(`{"key`, key)
	if withValue {
		w.field(`,"value`, s.Value)
	}
	w.expiry(s.Expires)
	w.text(`,"version":"` + strconv.FormatUint(s.Version, 10) +
		`","revision":"` + strconv.FormatUint(s.Revision, 10) + `"}`)
}

// pair writes a PairJSON without its closing brace.
func (w *JSONWriter) pair(key, value []byte, end time.Time) {
	w.field(`{"key`, key)
	w.field(`,"value`, value)
	w.expiry(end)
}

func (w *JSONWriter) expiry(end time.Time) {
	if !end.IsZero() {
		w.text(`,"expires":"` + end.UTC().Format(time.RFC3339Nano) + `"`)
	}
}

// field writes a field whose name begins with start: data as a string if it is valid UTF-8, and
// otherwise as base64, with _b64 added to the name.
func (w *JSONWriter) field(start string, data []byte) {
	isASCII := isPrintableASCII(data)
	isText := isASCII || utf8.Valid(data)
	w.text(start)
	if !isText {
		w.text("_b64")
	}

	w.text(`":"`)
	for len(data) > 0 && w.err == nil {
		n := min(len(data), jsonChunkBytes)
		w.chunk.Reset()
		switch {
		case isASCII: // most keys and JSON values, for which the encoder takes much longer
			w.chunk.Grow(2 * n)
			_, w.err = w.out.Write(appendEscaped(w.chunk.Bytes(), data[:n]))
		case isText:
			for n < len(data) && !utf8.RuneStart(data[n]) {
				n++
			}
			_ = w.encoder.Encode(string(data[:n])) // a string always encodes
			_, w.err = w.out.Write(w.chunk.Bytes()[1 : w.chunk.Len()-len("\"\n")])
		default:
			w.chunk.Grow(base64.StdEncoding.EncodedLen(n))
			_, w.err = w.out.Write(base64.StdEncoding.AppendEncode(w.chunk.Bytes(), data[:n]))
		}
		data = data[n:]
	}
	w.text(`"`)
}

func isPrintableASCII(data []byte) bool {
	for _, b := range data {
		if b < ' ' || b > '~' {
			return false
		}
	}
	return true
}

// appendEscaped appends printable ASCII as the content of a JSON string.
func appendEscaped(dst, text []byte) []byte {
	for _, b := range text {
		if b == '"' || b == '\\' {
			dst = append(dst, '\\')
		}
		dst = append(dst, b)
	}
	return dst
}

func (w *JSONWriter) text(s string) {
	if w.err == nil {
		_, w.err = io.WriteString(w.out, s)
	}
}
