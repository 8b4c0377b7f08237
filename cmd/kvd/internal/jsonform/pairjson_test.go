package jsonform

import (
	"bytes"
	"strings"
	"testing"
	"time"
)

func TestParsePairRefuses(t *testing.T) {
	for line, want := range map[string]string{
		`{"key":"k","value":"v"}}`:           "more than one object",
		`{"key":"k","value":"v"}]`:           "more than one object",
		`{"key":"k","value":"\ud800"}`:       `\ud800 is an unpaired surrogate`,
		`{"key":"k","value":"\\\udc00x"}`:    `\udc00 is an unpaired surrogate`,
		`{"key":"\ud83d\u0041","value":"v"}`: `\ud83d is an unpaired surrogate`,
		`{"key":"\uD83D","value":"v"}`:       `\uD83D is an unpaired surrogate`,

		`{"key":"a","value":"b","key":"c"}`:          `duplicate field "key"`,
		`{"key":"a","value":"b","KEY":"c"}`:          `duplicate field "KEY"`,
		`{"key":7,"value":"v"}`:                      `"key" is a number but must be a string`,
		`{"key":"k","value":true}`:                   `"value" is a boolean but must be`,
		`{"key":"k","value":["a"],"ttl":1}`:          `"value" is an array but must be`,
		`{"key":"k","value":{"key":"a"}}`:            `"value" is an object but must be`,
		`{"key":"k","value":null}`:                   `exactly one of "value" and "value_b64" must be set`,
		`{"key":"k","value":"v","value_b64":"dg=="}`: `exactly one of "value"`,
		`{"key":"k","value_b64":"%"}`:                `"value_b64" is not base64`,
		`{"key":"k","value":"v","ttl":{}}`:           `unknown field "ttl"`,
		`{"key":"k","value":"v`:                      "ends in the middle",
		`{"key":"k","value":"v",`:                    "ends in the middle",
		`{"key":"k","value":'v'}`:                    "invalid JSON at byte 20",
		`k,v`:                                        "k,v is not a JSON object",
		``:                                           `"" is not a JSON object`,
		"{\"key\":\"k\",\"value\":\"Z\xfcrich\"}":    "save the file as UTF-8",
	} {
		_, _, _, err := ParsePair([]byte(line))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", line, err, want)
		}
	}
	for line, want := range map[string]string{
		`{"key":"k","value":"\ud83d\ude00"}`: "\U0001F600",
		`{"key":"k","value":"\\ud800"}`:      `\ud800`,
		`{"key":"k","value":"\ufffd"}`:       "\ufffd",

		`{"Key":"k" , "\u0056alue" : "a\"b"}`:             `a"b`,
		`{"key":"k","key_b64":null,"value":""}`:           "",
		` {"value":"\\","key_b64":"" ,"value_b64":null} `: `\`,
	} {
		_, value, _, err := ParsePair(bytes.TrimSpace([]byte(line)))
		if err != nil || string(value) != want {
			t.Errorf("%s: %q, %v; want %q", line, value, err, want)
		}
	}
}

func TestExpiryTimesOfDatabasesAndSpreadsheets(t *testing.T) {
	const evening, refused = "2030-01-31T18:00:00Z", ""
	for text, want := range map[string]string{
		"2030-01-31T19:00:00+01:00":          evening,
		"2030-01-31T18:00:00":                evening,
		"2030-01-31 18:00:00Z":               evening,
		"2030-01-31 18:00:00":                evening,
		"2030-01-31 18:00":                   evening,
		"2030-01-31 18:00:00+00":             evening,
		"2030-01-31 23:30:00+05:30":          evening,
		"2030-01-31 13:00:00 -0500":          evening,
		"2030-01-31 18:00:00 UTC":            evening,
		"2030-01-31 19:00:00.0000000 +01:00": evening,
		"2030-01-31 10:00:00.123456-08":      "2030-01-31T18:00:00.123456Z",
		"2030-01-31 8:00:00.5":               "2030-01-31T08:00:00.5Z",
		"2030-01-31 18:00:00 CST":            refused,
		"2030-01-31 6:00:00 PM":              refused,
		"01/02/2030 18:00:00":                refused,
		"2030-02-30 18:00:00":                refused,
		"2030-01-31":                         refused,
		"9999-12-31 23:59:59-01":             refused,
	} {
		_, _, end, err := ParsePair([]byte(`{"key":"k","value":"v","expires":"` + text + `"}`))
		got := refused
		if err == nil {
			got = end.UTC().Format(time.RFC3339Nano)
		}
		if got != want {
			t.Errorf("%s: got %q, %v; want %q", text, got, err, want)
		}
	}
}
