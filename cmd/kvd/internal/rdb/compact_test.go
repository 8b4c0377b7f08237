package rdb

import (
	"encoding/binary"
	"fmt"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/hashpages"
)

// Both hold the fields a = 5 and b = "xy".
const (
	smallListpack = "\x13\x00\x00\x00\x04\x00" + "\x81a\x02" + "\x05\x01" + "\x81b\x02" + "\x82xy\x03" + "\xff"
	smallZiplist  = "\x17\x00\x00\x00\x12\x00\x00\x00\x04\x00" + "\x00\x01a" + "\x03\xf6" + "\x02\x01b" + "\x03\x02xy" +
		"\xff"
)

const ziplistHash, listpackHash = 13, 16

// payloadOf returns the payload of a value that consists of one string.
func payloadOf(code byte, encoded string) []byte {
	return appendFooter(appendString([]byte{code}, []byte(encoded)))
}

func decodeHash(code byte, encoded []byte) ([]hashpages.Field, error) {
	v, err := DecodePayload(payloadOf(code, string(encoded)), nil)
	return v.Fields, err
}

func listpackOf(count uint16, entries string) string {
	header := binary.LittleEndian.AppendUint32(nil, uint32(len(entries)+7))
	return string(binary.LittleEndian.AppendUint16(header, count)) + entries + "\xff"
}

// Redis and Valkey 9.1 disagree on the width of the size that follows such an entry.
func TestListpackEntryOfBoundarySizeDoesNotShiftLaterFields(t *testing.T) {
	for trailer, size := range map[string]int{"\x7f\xff": 1<<14 - 1, "\x00\xff\xff": 1<<14 - 1,
		"\x7f\xff\xff": 1<<21 - 1, "\x00\xff\xff\xff": 1<<21 - 1} {
		value := strings.Repeat("x", size-5)
		entry := string(binary.LittleEndian.AppendUint32([]byte{0xf0}, uint32(len(value)))) + value + trailer
		listpack := listpackOf(4, "\x81a\x02"+entry+"\x81b\x02\x81c\x02")
		fields, err := decodeHash(listpackHash, []byte(listpack))
		if got := fmt.Sprintf("%s", fields); err != nil || got != "[{a "+value+"} {b c}]" {
			t.Errorf("trailer %q: %v, fields end with %q", trailer, err, got[max(0, len(got)-20):])
		}
	}
}

// The checksum of the file does not help here: it can be disabled, and covers what the server wrote.
func TestEveryWrongLengthInCompactHashIsDetected(t *testing.T) {
	for _, c := range []struct {
		code    byte
		encoded string
		lengths []int // offsets of the bytes that hold a size, an offset, a count or the end marker
	}{
		{listpackHash, smallListpack, []int{0, 1, 2, 3, 4, 5, 8, 10, 13, 17, 18}},
		{ziplistHash, smallZiplist, []int{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 13, 15, 18, 22}},
	} {
		fields, err := decodeHash(c.code, []byte(c.encoded))
		if got := fmt.Sprintf("%s", fields); err != nil || got != "[{a 5} {b xy}]" {
			t.Fatalf("type %d: %s, %v", c.code, got, err)
		}
		for _, offset := range c.lengths {
			for change := 1; change < 256; change++ {
				bad := []byte(c.encoded)
				bad[offset] += byte(change)
				if fields, err := decodeHash(c.code, bad); err == nil {
					t.Fatalf("%q is decoded as %s", bad, fields)
				}
			}
		}
	}
	for want, encoded := range map[string]string{
		"a field has no value":       listpackOf(1, "\x81a\x02"),
		"number of entries is 4":     listpackOf(2, "\x81a\x02\x05\x01\x81b\x02\x05\x01"),
		"the total size is 12":       listpackOf(2, "\x81a\x02\x05\x01\xff\x81b\x02"),
		"entries exceed the total":   listpackOf(2, "\x81a\x02\xf0\xff\xff\xff\xff"),
		"has an unknown encoding":    listpackOf(2, "\x81a\x02\xf5\x01"),
		"fields have the same name":  listpackOf(4, "\x811\x02\x05\x01\x01\x01\x05\x01"),
		"size of an entry is trunca": listpackOf(2, "\x81a\x00\x02\x05\x01"),
	} {
		if _, err := decodeHash(listpackHash, []byte(encoded)); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%q: %v, want %s", encoded, err, want)
		}
	}
}

// FuzzCompactHash checks that no encoding yields more entries than it has bytes for.
func FuzzCompactHash(f *testing.F) {
	f.Add([]byte(smallListpack))
	f.Add([]byte(smallZiplist))
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, code := range []byte{listpackHash, ziplistHash} {
			if fields, err := decodeHash(code, b); err == nil && 4*len(fields) >= len(b) {
				t.Errorf("%d fields in %d bytes", len(fields), len(b))
			}
		}
	})
}
