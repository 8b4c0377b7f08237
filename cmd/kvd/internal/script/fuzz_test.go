package script

import (
	"encoding/json"
	"strings"
	"testing"
	"time"
)

var fuzzEngine = NewEngine(Limits{Time: 20 * time.Millisecond, Bytes: 1 << 20})

// fuzzRun fails if a script crashes the interpreter, and returns its reply, or "" if it was aborted.
func fuzzRun(t *testing.T, text string, args ...string) string {
	reply, err := run(fuzzEngine, Invocation{}, text, args...)
	if err == nil {
		return reply
	}
	if err != errBadReply && strings.Contains(err.Error(), "internal error") ||
		strings.Contains(err.Error(), "runtime error") {
		t.Fatal(err)
	}
	return ""
}

// FuzzScript covers the shebang and the instrumenter.
func FuzzScript(f *testing.F) {
	f.Add("#!lua flags=no-writes\nreturn 1")
	for _, c := range conformanceCases(f)[10:20] {
		f.Add(c.text)
	}
	f.Fuzz(func(t *testing.T, text string) { fuzzRun(t, text) })
}

func FuzzJSON(f *testing.F) {
	f.Add(`{"a": [1, -2.5e3, null, true], "\u00e9\ud83d\ude00\n": {}}`)
	f.Fuzz(func(t *testing.T, text string) {
		reply := fuzzRun(t, "cjson.encode_invalid_numbers(true) return cjson.encode(cjson.decode(ARGV[1]))", text)
		isSpecial := strings.Contains(reply, "surrogate") || strings.Contains(reply, "nested") ||
			strings.Contains(text, `\ud`) || strings.Contains(text, `\uD`)
		if json.Valid([]byte(text)) && strings.HasPrefix(reply, "-") && !isSpecial {
			t.Fatal(reply)
		}
	})
}

func FuzzMessagePack(f *testing.F) {
	f.Add("\x82\xa1a\x93\x01\xcd\x01\x00\xd0\x80\xa1b\xcb\x3f\xb9\x99\x99\x99\x99\x99\x9a")
	f.Fuzz(func(t *testing.T, data string) { fuzzRun(t, "return cmsgpack.pack(cmsgpack.unpack(ARGV[1]))", data) })
}

func FuzzStruct(f *testing.F) {
	f.Add(">!4bi3c0sd", "\x01\x00\x00\x00\x00\x00\x02abc\x00123456789")
	f.Fuzz(func(t *testing.T, format, data string) {
		fuzzRun(t, "pcall(struct.size, ARGV[1]) return struct.pack(ARGV[1], struct.unpack(ARGV[1], ARGV[2]))",
			format, data)
	})
}

func FuzzPattern(f *testing.F) {
	f.Add("a (b) c", "%f[%w](%a+)%s*(%b())()[^%d-]-$", "%2%0")
	f.Fuzz(func(t *testing.T, subject, pattern, replacement string) {
		fuzzRun(t, `local s, p = ARGV[1], ARGV[2]
			pcall(s.find, s, p) pcall(s.gmatch(s, p)) return s:gsub(p, ARGV[3])`, subject, pattern, replacement)
	})
}

func FuzzFormatAndNumber(f *testing.F) {
	f.Add("%-5.2s %+08.3f %q %x%%", " 0x1p4 ")
	f.Fuzz(func(t *testing.T, format, n string) {
		fuzzRun(t, "local n = ARGV[2] tonumber(n) tonumber(n, 16) return ARGV[1]:format(n, n, n, n)", format, n)
	})
}

func FuzzReply(f *testing.F) {
	f.Add("*4\r\n$1\r\na\r\n%1\r\n+k\r\n,1.5\r\n~1\r\n#t\r\n_\r\n")
	f.Fuzz(func(t *testing.T, reply string) { fuzzRun(t, "return redis.pcall('raw', ARGV[1])", reply) })
}
