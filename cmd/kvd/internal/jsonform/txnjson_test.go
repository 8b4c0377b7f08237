package jsonform

import (
	"encoding/json"
	"reflect"
	"strings"
	"testing"
	"time"

	"kvd/replication/client"
)

const everyTxnField = `{"checks":[{"key":"a","exists":true},{"key":"a","exists":false},{"key":"a","value":""},
	{"key":"a","version":18446744073709551615},{"key":"a","revision":"7","value":null},
	{"key":"a","at_least":-9223372036854775808},{"key":"a","at_most":"7"}],"reads":[{"key_b64":"YQ=="}],
	"writes":[{"key":"a","add":0},{"key":"a","delete":true},{"key":"a","value_b64":"YQ==","ttl":"2d"},
	{"key":"a","value":"a","delete":false,"expires":"2030-01-31T00:00:00Z"}]}`

func TestParseTxn(t *testing.T) {
	a := []byte("a")
	want := client.Txn{Reads: [][]byte{a},
		Checks: []client.Check{{Key: a, If: client.IfPresent}, {Key: a, If: client.IfAbsent},
			{Key: a, If: client.IfValue([]byte{})}, {Key: a, If: client.IfVersion(1<<64 - 1)},
			{Key: a, If: client.IfRevision(7)}, {Key: a, If: client.IfAtLeast(-1 << 63)},
			{Key: a, If: client.IfAtMost(7)}},
		Writes: []client.TxnWrite{{Key: a, Add: true}, {Key: a, Delete: true}, {Key: a, Value: a, TTL: 48 * time.Hour},
			{Key: a, Value: a, Expires: time.Date(2030, 1, 31, 0, 0, 0, 0, time.UTC)}}}
	if got, err := ParseTxn([]byte(everyTxnField)); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("%+v, %v", got, err)
	}
}

var invalidTxns = [][2]string{
	{``, "invalid JSON"},
	{`{} {}`, "invalid JSON"},
	{`[]`, "expected a JSON object"},
	{`{"check":[]}`, `unknown field "check"`},
	{`{"checks":[{"key":"a","exists":true}],"checks":[]}`, "duplicate field"},
	{`{"checks":{}}`, "must be an array"},
	{`{"checks":[{"key":"a"}]}`, "checks[0]: a check needs exactly one"},
	{`{"checks":[{"key":"a","version":null}]}`, "exactly one"},
	{`{"checks":[{"key":"a","value":"v","version":1}]}`, "exactly one"},
	{`{"checks":[{"key":"a","version":1e19}]}`, "version must be"},
	{`{"checks":[{"key":"a","exists":1}]}`, "true or false"},
	{`{"checks":[{"key":"a","at_least":1,"at_most":2}]}`, "exactly one"},
	{`{"checks":[{"key":"a","at_least":1.5}]}`, "at_least must be"},
	{`{"writes":[{"key":"a","add":9223372036854775808}]}`, "add must be"},
	{`{"writes":[{"key":"a","add":1,"value":""}]}`, "exactly one"},
	{`{"writes":[{"key":"a","add":1,"delete":true}]}`, "exactly one"},
	{`{"reads":["a"]}`, "reads[0]: expected a JSON object"},
	{`{"reads":[{"key":""}]}`, "must not be empty"},
	{`{"reads":[{"key":"a","key_b64":"YQ=="}]}`, "cannot both be set"},
	{`{"reads":[{"key":"\ud800"}]}`, "unpaired surrogate"},
	{"{\"reads\":[{\"key\":\"\xff\"}]}", "key_b64"},
	{`{"writes":[{"key":"a","value":1}]}`, "must be a string"},
	{`{"writes":[{"key":"a","value":"","delete":true}]}`, "exactly one"},
	{`{"writes":[{"key":"a","value":"","ttl":0}]}`, "ttl must be greater than 0"},
	{`{"writes":[{"key":"a","value":"","expires":"0001-01-01T00:00:00Z"}]}`, "in the future"},
}

func TestParseTxnRejects(t *testing.T) {
	for _, c := range invalidTxns {
		if _, err := ParseTxn([]byte(c[0])); err == nil || !strings.Contains(err.Error(), c[1]) {
			t.Errorf("%s: got %v, want %s", c[0], err, c[1])
		}
	}
}

// FuzzParseTxn checks that an accepted transaction has every entry that encoding/json finds.
func FuzzParseTxn(f *testing.F) {
	f.Add([]byte(everyTxnField))
	for _, c := range invalidTxns {
		f.Add([]byte(c[0]))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		got, err := ParseTxn(text)
		if err != nil {
			return
		}
		var want struct{ Checks, Reads, Writes []json.RawMessage }
		err = json.Unmarshal([]byte(strings.TrimPrefix(string(text), "\ufeff")), &want)
		if err != nil || len(got.Checks) != len(want.Checks) || len(got.Reads) != len(want.Reads) ||
			len(got.Writes) != len(want.Writes) {
			t.Fatalf("%+v, %v", got, err)
		}
		for _, c := range got.Checks {
			if reflect.ValueOf(c.If).IsZero() {
				t.Fatalf("the check of %q has no condition", c.Key)
			}
		}
	})
}
