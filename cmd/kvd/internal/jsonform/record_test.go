package jsonform

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"kvd/replication/client"
)

func TestRecordKeepsSiblingsAndTheirExpiryTimes(t *testing.T) {
	end := time.UnixMilli(4e12).UTC()
	v := client.Values{All: [][]byte{[]byte(`]}"`), {0xff}, {}}, Expires: []time.Time{{}, end, {}}}
	var line bytes.Buffer
	if err := NewJSONWriter(&line).Values([]byte("k\xff["), v); err != nil {
		t.Fatal(err)
	}
	p, err := ParseRecord(line.Bytes())
	if err != nil || string(p.Value) != `]}"` || len(p.Siblings) != 2 || string(p.Siblings[0].Value) != "\xff" ||
		!p.Siblings[0].Expires.Equal(end) || len(p.Siblings[1].Value) != 0 || !p.Siblings[1].Expires.IsZero() {
		t.Errorf("%s is read as %v, %v", &line, p, err)
	}
	if _, _, _, err := ParsePair(line.Bytes()); err == nil {
		t.Error("ParsePair drops the siblings")
	}
}

func TestRawRecordStaysRaw(t *testing.T) {
	var line bytes.Buffer
	_ = NewJSONWriter(&line).Raw([]byte("k"), client.Values{All: [][]byte{[]byte("v")}})
	if p, err := ParseRecord(line.Bytes()); err != nil || !p.IsRaw || string(p.Value) != "v" {
		t.Errorf("%s is read as %v, %v", &line, p, err)
	}
}

func TestParseRecordRefuses(t *testing.T) {
	const start, sibling = `{"key":"k","value":"v","siblings":`, `{"key":"k","value":"w"}`
	for line, want := range map[string]string{
		IncompleteLine:                       "the input lacks data",
		start + `"w"}`:                       "must be an array of records",
		start + `["w"]}`:                     "must be an array of records",
		start + `[],"siblings":[]}`:          `duplicate field "siblings"`,
		start + `[{"key":"j","value":"w"}]}`: "sibling 1: it must have the key of its record",
		start + `[` + start + `[]}]}`:        "no siblings of its own",
		start + `[` + sibling + `,{}]}`:      "sibling 2: exactly one of",

		start + `[` + strings.Repeat(sibling+",", 5000) + sibling + `]}`: "more than 4096 siblings",
	} {
		if _, err := ParseRecord([]byte(line)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.100s: %v, want %q", line, err, want)
		}
	}
}

func FuzzParseRecord(f *testing.F) {
	f.Add([]byte(`{"siblings":[{"key":"k","value":"]"} , {"key":"k","value_b64":"/w=="}],"key":"k","value":""}`))
	f.Add([]byte(`{"key":"k","value":"v","siblings":null}`))
	f.Fuzz(func(t *testing.T, line []byte) {
		p, err := ParseRecord(line)
		if err != nil {
			return
		}
		v := client.Values{All: [][]byte{p.Value}}
		for _, s := range p.Siblings {
			v.All = append(v.All, s.Value)
		}
		var out bytes.Buffer
		_ = NewJSONWriter(&out).Values(p.Key, v)
		again, err := ParseRecord(out.Bytes())
		if err != nil || len(again.Siblings) != len(p.Siblings) {
			t.Fatalf("%s is written as %s: %v", line, &out, err)
		}
		for i, s := range again.Siblings {
			if !bytes.Equal(s.Value, p.Siblings[i].Value) {
				t.Fatalf("%s is written as %s", line, &out)
			}
		}
	})
}
