package formats

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/redis"
)

// realDump returns a file that Redis 7.0 has written, with every type, a consumer group and a function.
func realDump(t testing.TB) []byte {
	dump, err := os.ReadFile("testdata/redis-7.0.rdb")
	if err != nil {
		t.Fatal(err)
	}
	return dump
}

// dumpOf returns a file of records that has no checksum.
func dumpOf(records string) []byte {
	return []byte("REDIS0012" + records + "\xff\x00\x00\x00\x00\x00\x00\x00\x00")
}

// readDump returns a sorted line for each pair and each skipped key, and the omitted types.
func readDump(source io.Reader) (lines []string, omitted string, err error) {
	in, err := Decompress("f", source)
	if err != nil {
		return nil, "", err
	}
	d, err := OpenDump(context.Background(), "f", source, in)
	if err != nil {
		return nil, "", err
	}
	defer d.Close()
	err = d.Read(context.Background(), "b/", func(it Pair) error {
		line := fmt.Sprintf("%q=%.100q", it.Key, it.Value)
		if !it.Expires.IsZero() {
			line += fmt.Sprint(" until ", it.Expires.UTC().Year())
		}
		lines = append(lines, line)
		return nil
	}, func(_, reason string, failed bool) { lines = append(lines, fmt.Sprint(reason, " ", failed)) })
	if err != nil {
		panic(fmt.Sprint("a verified dump cannot be read: ", err))
	}
	slices.Sort(lines)
	return lines, d.Omitted(), nil
}

func TestDumpOfRedis(t *testing.T) {
	want := `"b/@kvd/db3/plain"="three"
"b/bin\xff"="\x00kvd\x00s\x00kvd\x00h"
"b/compressed"="` + strings.Repeat("ab", 50) + `"
"b/empty"=""
"b/ints"="\x00kvd\x00u\x011\x00\x012\x00"
"b/lasting"="v" until 2100
"b/list"="\x00kvd\x00l\x02\x01a\x01b"
"b/list2"="\x00kvd\x00l\x01\x011"
"b/number"="-12345"
"b/plain"="hello"
"b/set"="\x00kvd\x00u\x01a\x00\x01b\x00"
"b/small"="\x00kvd\x00h\x01a\x03one\x01b\x012" until 2100
"b/table"="\x00kvd\x00h\x02f0\x010\x02f1\x011\x02f2\x012\x02f3\x013\x02f4\x014` +
		`\x02f5\x015\x02f6\x016\x02f7\x017\x02f8\x018\x02f9\x019"
"b/zset"="\x00kvd\x00z\x01\x00\x00\x00\x00\x00\x00\xf0?\x01a"
"b/zset2"="\x00kvd\x00z\x01\x00\x00\x00\x00\x00\x00\xf0?F` + strings.Repeat("z", 70) + `"
@kvd/db1/x: kvd reserves this key for its own use true
kvd does not support function libraries true
stream: kvd does not support the type stream true`
	var zipped bytes.Buffer
	w := gzip.NewWriter(&zipped)
	_, _ = w.Write(realDump(t))
	_ = w.Close()
	for name, source := range map[string]io.Reader{
		"a file":               bytes.NewReader(realDump(t)),
		"a compressed file":    bytes.NewReader(zipped.Bytes()),
		"a compressed pipe":    &zipped,
		"a pipe with a marker": bytes.NewBuffer(append(realDump(t), strings.Repeat("a1", 20)...)),
	} {
		lines, omitted, err := readDump(source)
		if got := strings.Join(lines, "\n"); err != nil || got != want ||
			omitted != "stream: 1, function library: 1" {
			t.Errorf("%s: %v, omitted %s\n%s", name, err, omitted, got)
		}
	}
}

func TestDumpOfRedis8(t *testing.T) {
	file, err := os.Open("testdata/redis-8.8.rdb")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	lines, omitted, err := readDump(file)
	if err != nil || len(lines) != 4 || lines[1] != `"b/k"="v"` || omitted != "hash with field TTLs: 1, stream: 1" {
		t.Errorf("%v, %q, omitted %s", err, lines, omitted)
	}
}

func TestDumpRecords(t *testing.T) {
	const kv, template = "\x00\x01k\x01v", "\xf2\x07\x01\x01f"
	const hash = `"b/h"="\x00kvd\x00h\x01f\x01v"`
	for _, c := range [][2]string{
		{"\xfc\x00\x00\x00\x00\x00\x00\x00\x00" + kv, "k: the value has already expired false"},
		{"\xfd\x01\x00\x00\x00" + kv + "\x00\x01l\x01w", `"b/l"="w"; k: the value has already expired false`},
		{"\xfc\xff\xff\xff\xff\xff\xff\xff\x7f" + kv, `"b/k"="v" until 9999`},
		{"\xfe\x10" + kv, `"b/@kvd/db{16}/k"="v"`},
		{"\xfe\x20" + kv, "k: kvd has only the databases 0 to 31 (database 32) true"},
		{"\x01\x01l\x00", "l: the list is empty false"},
		{"\x01\x01l\x01\x80\x00\x80\x00\x01" + strings.Repeat("v", 8<<20+1),
			"l: the list is too large: a key, value or element has at most 8 MiB true"},
		{"\xf4\x01\x01\x00\xf8\x05\xf9\x05" + kv, `"b/k"="v"`}, // slot, idle time, frequency
		{"\xf7\x01\x02\x01\x05\x01x\x00\x07\x01m\x01\x01\x07\x00",
			"m: kvd does not support the type module value true"},
		{"\x18\x01h12345678\x01\x01\x01f\x01v", "h: kvd does not support the type hash with field TTLs true"},
		{"\x18\x01h12345678\x01\x00\x01f\x01v", hash},
		{"\x18\x01h\x01\x00\x00\x00\x00\x00\x00\x00\x02\x00\x01f\x01v\x01\x01g\x01w", hash}, // g has expired
		{"\x16\x01h\x01\x05\x01f\x01v", "h: the hash is empty false"},
		{"\xf3\x01name\x05\x02xy\x00" + kv, `"b/k"="v"`}, // metadata of a module
		{"\x1c\x01a\x02\x01\x02\x00\x03\x01x\x01\x0112345678" + kv,
			`"b/k"="v"; a: kvd does not support the type array true`},
		{template + "\x20\x01h\x07\x01v", hash},
		{template + "\x1e\x01h\x0c\x0c\x00\x00\x00\x02\x00\x07\x01\x81v\x02\xff", hash},
		{"\x00\x01k\x80\x00\x80\x00\x01" + strings.Repeat("v", 8<<20+1),
			"k: the string is too large: a key, value or element has at most 8 MiB true"},
	} {
		records, want := c[0], c[1]
		lines, _, err := readDump(bytes.NewReader(dumpOf(records)))
		if got := strings.Join(lines, "; "); err != nil || got != want {
			t.Errorf("%.40q: %v, %s, want %s", records, err, got, want)
		}
	}
}

func TestPartOfDataSetIsRecognized(t *testing.T) {
	keysInSlots := func(format string, first, last int) (records string) {
		for i := range 2000 {
			key := fmt.Sprintf(format, i)
			if slot := redis.SlotOf([]byte(key)); first <= slot && slot <= last {
				records += "\x00" + string(rune(len(key))) + key + "\x01v"
			}
		}
		return records
	}
	for _, c := range [][2]string{
		{"\xfa\x08aof-base\xc0\x00", ""},
		{"\xf4\x01\x01\x00", "it has the keys of one shard"},
		{"\xfa\x09slot-info\x051,1,0", "it has the keys of one shard"},
		{keysInSlots("user:%d", 0, 8191), "probably"},
		{keysInSlots("user:%d", 5461, 10922), "probably"},
		{keysInSlots("user:%d", 0, 16383), ""},
		{keysInSlots("%d:profile", 0, 16383), ""},
		{keysInSlots("{tag}%d", 0, 16383), ""},
	} {
		file := bytes.NewReader(dumpOf(c[0]))
		d, err := OpenDump(t.Context(), "f", file, bufio.NewReader(file))
		if err != nil {
			t.Fatal(err)
		}
		if got := d.Partial(); !strings.Contains(got, c[1]) || c[1] == "" && got != "" {
			t.Errorf("%.30q: %q, want %q", c[0], got, c[1])
		}
	}
}

func TestBaseOfAppendOnlyFileIsRefused(t *testing.T) {
	for _, property := range []string{"\xfa\x08aof-base\xc0\x01", "\xfa\x0caof-preamble\xc0\x01"} {
		lines, _, err := readDump(bytes.NewReader(dumpOf(property + "\x00\x01k\x01v")))
		if !strings.Contains(fmt.Sprint(err), "lacks all later writes") {
			t.Errorf("%q: %q, %v", property, lines, err)
		}
	}
}

func TestNewerVersionsAreReadUpToAnUnknownType(t *testing.T) {
	const kv = "\x00\x01k\x01v"
	for _, c := range [][3]string{
		{"REDIS0099", kv, `"b/k"="v"`},
		{"VALKEY099", kv, `"b/k"="v"`},
		{"VALKEY081", "\x17\x01p\x01\x01a\x01\x01f\x01v", "p: kvd does not support the type path hash"},
		{"VALKEY080", "\x16\x01h\x01\x01f\x01v" + strings.Repeat("\xff", 8), `"b/h"="\x00kvd\x00h\x01f\x01v"`},
		{"REDIS0099", kv + "\x63\x03new", "the key new has the type 99, which kvd can neither read nor skip"},
		{"REDIS0099", kv + "\xe0\x03new", "a record has the type 224"},
		// These numbers mean something else in Redis.
		{"VALKEY099", "\x18\x01h12345678\x01\x00\x01f\x01v", "the key h has the type 24"},
		{"VALKEY081", "\xf2\x07\x01\x01f", "a record has the type 242"},
	} {
		lines, _, err := readDump(strings.NewReader(c[0] + string(dumpOf(c[1])[len(c[0]):])))
		if got := fmt.Sprint(lines, err); !strings.Contains(got, c[2]) {
			t.Errorf("%s %q: %s, want %s", c[0], c[1], got, c[2])
		}
	}
}

func TestNegativeHashValueKeepsItsSign(t *testing.T) {
	const listpack = "\x0d\x00\x00\x00\x02\x00" + "\x81f\x02" + "\xdf\xfb\x02" + "\xff" // f = -5
	want := `"b/h"="\x00kvd\x00h\x01f\x02-5"`
	lines, _, err := readDump(bytes.NewReader(dumpOf("\x10\x01h\x0d" + listpack)))
	if err != nil || len(lines) != 1 || !strings.HasPrefix(lines[0], want) {
		t.Errorf("%q, %v, want %s", lines, err, want)
	}
}

func TestTextIsNotDetectedAsDump(t *testing.T) {
	for _, text := range []string{"REDIS2024\tv\n", "VALKEY123\tv\n"} {
		if new(Options).IsRDB(bufio.NewReaderSize(strings.NewReader(text), windowBytes)) {
			t.Errorf("%q is taken for an RDB file", text)
		}
	}
}

func TestEveryTruncationAndBitFlipIsDetected(t *testing.T) {
	dump := realDump(t)
	step := 1
	if testing.Short() {
		step = 16
	}
	for i := 0; i < len(dump); i += step {
		flipped := bytes.Clone(dump)
		flipped[i] ^= 1 << (i % 8)
		for _, bad := range [][]byte{dump[:i], flipped} {
			if _, _, err := readDump(bytes.NewReader(bad)); err == nil {
				t.Fatalf("a change at byte %d of %d was accepted", i, len(bad))
			}
		}
	}
}

var corruptRecords = map[string]string{
	"\x00\x01k\x80\xff\xff\xff\xff":                 "ends before",
	"\x00\x81\x7f\xff\xff\xff\xff\xff\xff\xff":      "ends before",
	"\x04\x01k\x81\xff\xff\xff\xff\xff\xff\xff\xff": "unknown encoding",
	"\x00\x01k\xc3\x01\x80\xff\xff\xff\xffx":        "claims to expand",
	"\x00\x01k\xc3\x02\x05\x20\x09":                 "cannot be decoded",
	"\x00\x01k\xc3\x02\x05\x00x":                    "cannot be decoded", // shorter than it claims
	"\x04\x01k\x02\x01f\x01v\x01f\x01w":             "same name",
	"\x10\x01k\x02ab":                               "the hash k cannot be decoded",
	"\x0f\x01k\x00\x00\x00\x00\x80\xff\xff\xff\xff": "unknown encoding",
	"\x63":               "type 99",
	"\x20\x01h\x07\x01v": "unknown template",
	"\xf2\x07\x02\x01f\x01g\x1e\x01h\x0c\x0c\x00\x00\x00\x02\x00\x07\x01\x81v\x02\xff": "matches no template",
	"\xf2\x07\x81\xff\xff\xff\xff\xff\xff\xff\xff":                                     "unknown encoding",
	"\x1c\x01a\x01\x00\x00\x09":                                                        "unknown element type",
	"\xff\x00\x00\x00\x00\x00\x00\x00\x00*1\r\n":                                       "more data follows",
}

func TestCorruptLengthsAllocateLittle(t *testing.T) {
	for records, want := range corruptRecords {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, _, err := readDump(bytes.NewReader(dumpOf("\x00\x01a\x01b" + records)))
		runtime.ReadMemStats(&after)
		if n := after.TotalAlloc - before.TotalAlloc; !strings.Contains(fmt.Sprint(err), want) || n > 8<<20 {
			t.Errorf("%q: %v after allocating %d bytes, want %s", records, err, n, want)
		}
	}
}

// FuzzDump checks that a dump which OpenDump accepts can be read. The seeds have no checksum, which
// would reject every mutation.
func FuzzDump(f *testing.F) {
	dump := realDump(f)
	clear(dump[len(dump)-8:])
	f.Add(dump)
	for records := range corruptRecords {
		f.Add(dumpOf(records))
	}
	f.Fuzz(func(_ *testing.T, dump []byte) { _, _, _ = readDump(bytes.NewReader(dump)) })
}
