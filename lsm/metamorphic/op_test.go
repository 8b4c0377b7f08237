package metamorphic

import (
	"bufio"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync"

	"kvd/lsm"
	"kvd/lsm/vfs"
)

// op is one line of a list, split into words. doc.go describes the syntax.
type op []string

func (o op) String() string { return strings.Join(o, " ") }

// words gives the operands of each verb: t a target, k a key, v a value, d a durability level, b a bound, n a number,
// m a crash mode and g a kind of transaction. checkWord accepts anything for the other letters. * allows any number of
// further words.
var words = map[string]string{
	"put": "tkvd", "delete": "tkd", "deleterange": "tbbd", "batch": "td*", "take": "tnwd", "get": "tk",
	"ingest": "tn*", "multiget": "t*", "begin": "xgd", "commit": "xw", "discard": "x",
	"snapshot": "s", "drop": "s",
	"iter": "itbb*", "first": "i", "last": "i", "seekge": "ik", "seeklt": "ik", "next": "in",
	"prev": "in", "close": "i",
	"scan": "tbbw*", "flush": "", "compact": "bb", "compacting": "bb", "checkpoint": "co", "leave": "c",
	"reopen": "", "readonly": "", "crash": "mnx*", "interrupt": "mn", "metrics": "", "scrub": "",
}

// inBatch gives the operands of the verbs within a batch.
var inBatch = map[string]string{"put": "kv", "delete": "k", "deleterange": "bb"}

// parseOps reads a list. Empty lines and lines that begin with # are skipped; lines that begin
// with "options" are left to parsePlans.
func parseOps(text string) ([]op, error) {
	var ops []op
	lines := bufio.NewScanner(strings.NewReader(text))
	lines.Buffer(nil, 16<<20)
	for n := 1; lines.Scan(); n++ {
		o := op(strings.Fields(lines.Text()))
		if len(o) == 0 || o[0][0] == '#' || o[0] == "options" {
			continue
		}
		if err := o.check(); err != nil {
			return nil, fmt.Errorf("line %d: %s: %w", n, o, err)
		}
		ops = append(ops, o)
	}
	return ops, lines.Err()
}

func (o op) check() error {
	want, ok := words[o[0]]
	if !ok {
		return fmt.Errorf("no such verb")
	}
	fixed := strings.TrimSuffix(want, "*")
	rest := o[1:]
	if len(rest) < len(fixed) || len(rest) > len(fixed) && fixed == want {
		return fmt.Errorf("has %d words, want %d", len(rest), len(fixed))
	}
	for i, kind := range fixed {
		if err := checkWord(kind, rest[i]); err != nil {
			return err
		}
	}
	rest = rest[len(fixed):]
	switch o[0] {
	case "batch":
		return checkWrites(rest)
	case "ingest":
		tables, overlay := rest, op(nil)
		if i := slices.Index(rest, "overlay"); i >= 0 {
			tables, overlay = rest[:i], rest[i+1:]
		}
		if slices.Contains(tables, "deleterange") {
			return fmt.Errorf("a table cannot hold a range deletion")
		}
		return errors.Join(checkWrites(tables), checkWrites(overlay))
	case "multiget":
		for _, word := range rest {
			if err := checkWord('k', word); err != nil {
				return err
			}
		}
	case "iter", "scan":
		if len(rest) > 1 || len(rest) == 1 && !o.keysOnly() {
			return fmt.Errorf("the only flag is keysonly")
		}
	}
	return nil
}

// keysOnly reports whether an iter or a scan omits the values.
func (o op) keysOnly() bool { return o[len(o)-1] == "keysonly" }

func checkWrites(rest []string) error {
	for len(rest) > 0 {
		kinds := inBatch[rest[0]]
		if kinds == "" || len(rest) <= len(kinds) {
			return fmt.Errorf("a batch holds put KEY VALUE, delete KEY and deleterange BOUND BOUND")
		}
		for i, kind := range kinds {
			if err := checkWord(kind, rest[1+i]); err != nil {
				return err
			}
		}
		rest = rest[1+len(kinds):]
	}
	return nil
}

func checkWord(kind rune, word string) (err error) {
	switch kind {
	case 'k':
		_, err = parseKey(word)
	case 'b':
		if word != "-" {
			_, err = parseKey(word)
		}
	case 'v':
		_, err = parseValue(word)
	case 'd':
		if _, ok := durabilities[word]; !ok {
			err = fmt.Errorf("no durability: %s", word)
		}
	case 'n':
		_, err = strconv.ParseUint(word, 10, 64)
	case 'g':
		if !slices.Contains(txnKinds, word) {
			err = fmt.Errorf("no kind of transaction: %s", word)
		}
	case 'm':
		if _, ok := crashModes[word]; !ok {
			err = fmt.Errorf("no crash mode: %s", word)
		}
	}
	return err
}

var txnKinds = []string{"writable", "readonly", "update", "view", "indexed"}

var durabilities = map[string]lsm.Durability{
	"sync": lsm.Sync, "async": lsm.Async, "nosync": lsm.NoSync,
}

var crashModes = func() map[string]vfs.CrashMode {
	m := make(map[string]vfs.CrashMode)
	for _, mode := range vfs.CrashModes {
		m[mode.String()] = mode
	}
	return m
}()

// keys caches the results of parseKey. A key is written as quoted strings with optional repeat counts, so "ab"*3+"c" is
// abababc.
var keys sync.Map // from text to string

func parseKey(text string) (string, error) {
	if k, ok := keys.Load(text); ok {
		return k.(string), nil
	}
	var key strings.Builder
	for rest := text; ; {
		quoted, err := strconv.QuotedPrefix(rest)
		if err != nil {
			return "", fmt.Errorf("no key: %s", text)
		}
		part, _ := strconv.Unquote(quoted) // cannot fail after QuotedPrefix
		rest = rest[len(quoted):]
		times := 1
		if after, ok := strings.CutPrefix(rest, "*"); ok {
			digits, more, _ := strings.Cut(after, "+")
			if times, err = strconv.Atoi(digits); err != nil || times < 0 || times > 1<<20 {
				return "", fmt.Errorf("no key: %s", text)
			}
			if rest = ""; more != "" {
				rest = "+" + more
			}
		}
		key.WriteString(strings.Repeat(part, times))
		if rest == "" {
			break
		}
		if rest[0] != '+' {
			return "", fmt.Errorf("no key: %s", text)
		}
		rest = rest[1:]
	}
	keys.Store(text, key.String())
	return key.String(), nil
}

func keyOf(text string) []byte {
	key, err := parseKey(text)
	if err != nil {
		panic(err) // checked when the list was read
	}
	return []byte(key)
}

func boundOf(text string) []byte {
	if text == "-" {
		return nil
	}
	return keyOf(text)
}

// keyText formats a key as one quoted string.
func keyText(key string) string {
	return strings.ReplaceAll(strconv.QuoteToASCII(key), " ", `\x20`)
}

// value is a value in the list syntax SIZE:FILL, which determines its bytes. An odd FILL gives incompressible bytes.
type value struct {
	size int
	fill uint64
}

func parseValue(text string) (v value, err error) {
	size, fill, ok := strings.Cut(text, ":")
	if !ok {
		return v, fmt.Errorf("no value: %s", text)
	}
	if v.size, err = strconv.Atoi(size); err != nil || v.size < 0 || v.size > 64<<20 {
		return v, fmt.Errorf("no value: %s", text)
	}
	v.fill, err = strconv.ParseUint(fill, 10, 64)
	return v, err
}

func (v value) String() string { return fmt.Sprintf("%d:%d", v.size, v.fill) }

func (v value) bytes() []byte {
	b := make([]byte, v.size)
	if v.fill%2 == 0 {
		for i := range b {
			b[i] = byte(v.fill) + byte(i%7)
		}
		return b
	}
	r := rand.NewPCG(v.fill, uint64(v.size))
	for i := 0; i < len(b); i += 8 {
		x := r.Uint64()
		for j := i; j < min(i+8, len(b)); j++ {
			b[j] = byte(x)
			x >>= 8
		}
	}
	return b
}

func valueOf(text string) []byte {
	v, err := parseValue(text)
	if err != nil {
		panic(err) // checked when the list was read
	}
	return v.bytes()
}

// digests caches the digests of values, by their text.
var digests sync.Map

func digestOf(text string) string {
	if d, ok := digests.Load(text); ok {
		return d.(string)
	}
	d := digest(valueOf(text))
	digests.Store(text, d)
	return d
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// digest returns the short form that represents a value in a history.
func digest(b []byte) string {
	var text [32]byte
	out := strconv.AppendInt(text[:0], int64(len(b)), 10)
	out = append(out, '/')
	return string(strconv.AppendUint(out, uint64(crc32.Checksum(b, castagnoli)), 16))
}

// pair is a key and the digest of its value. In the model, text is the value in list syntax.
type pair struct{ key, value, text string }

func samePairs(a, b []pair) bool {
	return slices.EqualFunc(a, b, func(p, q pair) bool { return p.key == q.key && p.value == q.value })
}

// listing formats pairs for a history: in full if there are few, and otherwise as a count and a checksum.
func listing(pairs []pair) string {
	const shown = 4
	if len(pairs) <= shown {
		var b strings.Builder
		for _, p := range pairs {
			b.WriteString(" " + shortKey(p.key) + "=" + p.value)
		}
		return "holds" + b.String()
	}
	sum := crc32.New(castagnoli)
	for _, p := range pairs {
		_, _ = fmt.Fprintf(sum, "%q=%s\n", p.key, p.value)
	}
	return fmt.Sprintf("holds %d pairs, sum %08x", len(pairs), sum.Sum32())
}

func shortKey(key string) string {
	if len(key) > 40 {
		return fmt.Sprintf("%s...%d", keyText(key[:20]), len(key))
	}
	return keyText(key)
}
