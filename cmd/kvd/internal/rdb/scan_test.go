package rdb

import (
	"bufio"
	"bytes"
	"runtime"
	"strconv"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/hashpages"
)

func TestCollectionBeyondTheMemoryIsSkippedBeforeItIsDecoded(t *testing.T) {
	const limit = 1 << 20
	for _, c := range []struct {
		count, size int
		isTooLarge  bool
	}{{2000, 10, false}, {100_000, 10, true}, {10, 40_000, false}, {100, 40_000, true}} {
		var fields []hashpages.Field
		var list [][]byte
		for i := range c.count {
			list = append(list, strconv.AppendInt(make([]byte, c.size), int64(i), 10))
			fields = append(fields, hashpages.Field{Name: list[i]})
		}

		for _, payload := range [][]byte{DumpList(list), DumpFields(hashpages.HashKind, fields),
			DumpFields(hashpages.SetKind, fields)} {
			file := "REDIS0004" + string(payload[:1]) + "\x01c" + string(payload[1:len(payload)-footerBytes]) +
				"\x00\x01k\x01v\xff"
			var records []Record
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			_, err := Scan(t.Context(), bufio.NewReader(strings.NewReader(file)), limit, func(r *Record) error {
				records = append(records, *r)
				return nil
			})
			runtime.ReadMemStats(&after)
			if err != nil || len(records) != 2 || !bytes.Equal(records[1].Stored, []byte("v")) {
				t.Fatalf("%+v: %v, %d records", c, err, len(records))
			}

			r := records[0]
			if r.IsTooLarge != c.isTooLarge || strings.Contains(r.Excess, "1 MiB") != c.isTooLarge {
				t.Errorf("%s %+v: too large: %v, %q", r.Type, c, r.IsTooLarge, r.Excess)
			}
			if n := after.TotalAlloc - before.TotalAlloc; c.isTooLarge && n > limit {
				t.Errorf("%s %+v: %d bytes were allocated", r.Type, c, n)
			}
		}
	}
}
