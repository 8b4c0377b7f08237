package rdb

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/collection"
	"kvd/cmd/kvd/internal/hashpages"
)

func samplePayloads() [][]byte {
	fields := []hashpages.Field{{Name: []byte("a"), Value: bytes.Repeat([]byte("v"), 70)}, {Name: []byte("b")}}
	return [][]byte{DumpString([]byte("text")), DumpList([][]byte{{}, []byte("e")}),
		DumpFields(hashpages.HashKind, fields), DumpFields(hashpages.SetKind, fields),
		DumpSortedSet([]collection.Member{{Score: 1.5, Name: []byte("m")}}),
		payloadOf(listpackHash, smallListpack), payloadOf(ziplistHash, smallZiplist)}
}

func TestEveryTruncationAndBitFlipOfAPayloadIsDetected(t *testing.T) {
	for _, payload := range samplePayloads() {
		if v, err := DecodePayload(payload, nil); err != nil || v.IsEmpty() {
			t.Fatalf("%q: %+v, %v", payload, v, err)
		}
		for i := range payload {
			flipped := bytes.Clone(payload)
			flipped[i] ^= 1 << (i % 8)
			// The last one has a valid checksum.
			cut := appendFooter(bytes.Clone(payload[:min(i, len(payload)-footerBytes-1)]))
			for _, bad := range [][]byte{payload[:i], flipped, cut} {
				if v, err := DecodePayload(bad, nil); err == nil {
					t.Fatalf("%q is decoded as %+v", bad, v)
				}
			}
		}
	}
}

// These are the encodings that current servers no longer write.
func TestOldEncodings(t *testing.T) {
	const ziplist = "\x17" + smallZiplist // a, 5, b, xy
	for body, want := range map[string]string{
		"\x0a" + ziplist:               "\x00kvd\x00l\x04\x01a\x015\x01b\x02xy",
		"\x0e\x02" + ziplist + ziplist: "\x00kvd\x00l\x08" + strings.Repeat("\x01a\x015\x01b\x02xy", 2),
		"\x12\x01\x01\x02xy":           "\x00kvd\x00l\x01\x02xy",
		"\x03\x02\x01a\xfe\x01b\x012": "\x00kvd\x00z\x02\x00\x00\x00\x00\x00\x00\x00@\x01b" +
			"\x00\x00\x00\x00\x00\x00\xf0\x7f\x01a",
	} {
		if v, err := DecodePayload(appendFooter([]byte(body)), nil); err != nil || string(v.Stored) != want {
			t.Errorf("%q is decoded as %q, %v", body, v.Stored, err)
		}
	}
}

func TestInvalidPayloadsAllocateLittle(t *testing.T) {
	for _, body := range []string{
		"\x63", "\x00\x01ab", "\x02\x00", // an unknown type, trailing bytes, an empty set
		"\x01\x81\xff\xff\xff\xff\xff\xff\xff\xff", "\x00\x80\xff\xff\xff\xff", "\x00\xc3\x01\x80\xff\xff\xff\xffx",
		"\x02\x02\x01a\x01a", "\x03\x01\x01a\xfd", "\x0c\x17" + smallZiplist, "\x12\x01\x03\x01a",
		"\x0b\x08\x02\x00\x00\x00\xff\xff\xff\xff", "\x0b\x08\x00\x00\x00\x00\xff\xff\xff\xff",
	} {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, err := DecodePayload(appendFooter([]byte(body)), nil)
		runtime.ReadMemStats(&after)
		if n := after.TotalAlloc - before.TotalAlloc; !errors.Is(err, errFormat) || n > 1<<20 {
			t.Errorf("%q: %v after allocating %d bytes", body, err, n)
		}
	}
}

func TestDecodingStopsWhenMemoryIsRefused(t *testing.T) {
	const n = 100_000
	integers := binary.LittleEndian.AppendUint32([]byte{4, 0, 0, 0}, n)
	for i := range uint32(n) {
		integers = binary.LittleEndian.AppendUint32(integers, i)
	}
	reserved := 0
	v, err := DecodePayload(payloadOf(11, string(integers)), func(bytes int) bool {
		reserved += bytes
		return reserved < 1<<20
	})
	if err != nil || !v.IsTooLarge || v.Fields != nil || reserved > 1<<20+stringOverhead {
		t.Errorf("%d fields after reserving %d bytes, %v", len(v.Fields), reserved, err)
	}
}

// FuzzPayload checks that the payload of a decoded hash or set has the same fields.
func FuzzPayload(f *testing.F) {
	for _, payload := range samplePayloads() {
		f.Add(payload[:len(payload)-footerBytes])
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		v, err := DecodePayload(appendFooter(bytes.Clone(body)), nil)
		if err != nil || v.Fields == nil {
			return
		}
		again, err := DecodePayload(DumpFields(v.Kind(), v.Fields), nil)
		if err != nil || fmt.Sprintf("%q", again.Fields) != fmt.Sprintf("%q", v.Fields) {
			t.Errorf("%q becomes %q, %v", v.Fields, again.Fields, err)
		}
	})
}
