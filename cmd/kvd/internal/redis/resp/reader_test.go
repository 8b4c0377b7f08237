package resp

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/iotest"

	"kvd/cmd/kvd/internal/frontend/tcp"
)

var wide = Limits{Args: 1000, ArgBytes: 1 << 20, Bytes: 2 << 20}

// readAll returns the commands that r parses, and the error that ended them.
func readAll(r *Reader) (all [][]string, err error) {
	for {
		args, err := r.Next()
		if err == ErrMore {
			if err = r.Fill(); err == nil {
				continue
			}
		}
		if limit, ok := err.(*LimitError); ok {
			all = append(all, []string{limit.Reason})
			continue
		}
		if err != nil {
			return all, err
		}
		var words []string
		for _, a := range args {
			words = append(words, string(a))
		}
		all = append(all, words)
	}
}

func TestCommands(t *testing.T) {
	for _, c := range []struct{ in, want, err string }{
		{"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n*1\r\n$4\r\nPING\r\n", "[[GET k] [PING]]", "EOF"},
		{"*1\r\n$0\r\n\r\n", "[[]]", "EOF"},
		{"*0\r\n*-10\r\nPING\r\n\r\n", "[[] [] [PING] []]", "EOF"},
		{"set k \"a b\\x41\"\nget k\r\n", "[[set k a bA] [get k]]", "EOF"},
		{"*1\r\n$4\r\nPI", "[]", "EOF"},
		{"set k \"a\r\n", "[]", "unbalanced quotes in request"},
		{"*3000000000\r\n", "[]", "invalid multibulk length"},
		{"*1001\r\n" + strings.Repeat("$4\r\nQUIT\r\n", 1001) + "PING\r\n",
			"[[the command has 1001 arguments; the limit is 1000] [PING]]", "EOF"},
		{"*3\r\n$1\r\na\r\n$1200000\r\n" + strings.Repeat("QUIT\r\n", 200000) + "\r\n$1\r\nb\r\nPING\r\n",
			"[[an argument has 1200000 bytes; the limit is 1048576] [PING]]", "EOF"},
		{"*1001\r\nPING\r\n", "[[the command has 1001 arguments; the limit is 1000]]", "expected '$', got 'P'"},
		{"*x\r\n", "[]", "invalid multibulk length"},
		{"*1\r\nfoo\r\n", "[]", "expected '$', got 'f'"},
		{"*1\r\n$-10\r\n", "[]", "invalid bulk length"},
		{"*1\r\n$2000000000\r\n", "[]", "invalid bulk length"},
		{"*" + strings.Repeat("1", 100), "[]", "too big multibulk count string"},
		{strings.Repeat("a", lineBytes+1), "[]", "too big inline request"},
		{"*3\r\n" + strings.Repeat("$1000000\r\n"+strings.Repeat("a", 1000000)+"\r\n", 3) + "PING\r\n",
			"[[the command is larger than the limit of 2097152 bytes] [PING]]", "EOF"},
		{"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n", "[]", errHTTP.Error()},
		{"host: localhost\r\n\r\nSET k v\r\n", "[]", errHTTP.Error()},
	} {
		for _, slow := range []bool{false, true} {
			in := io.Reader(strings.NewReader(c.in))
			if slow && len(c.in) < 1000 {
				in = iotest.OneByteReader(in)
			}
			r := NewReader(in)
			r.Limits = wide
			got, err := readAll(r)
			if fmt.Sprint(got) != c.want || !strings.HasSuffix(err.Error(), c.err) {
				t.Errorf("%.60q: %.60q, %v, want %s, %s", c.in, got, err, c.want, c.err)
			}
		}
	}
}

func TestLimitsBeforeAuth(t *testing.T) {
	for in, want := range map[string]string{
		"*1000000\r\n":                   "unauthenticated multibulk length",
		"*2\r\n$4\r\nAUTH\r\n$16385\r\n": "unauthenticated bulk length",
	} {
		r := NewReader(strings.NewReader(in))
		r.Limits = BeforeAuth
		if _, err := readAll(r); !strings.HasSuffix(err.Error(), want) {
			t.Errorf("%q: %v, want %s", in, err, want)
		}
	}
}

// announcer announces a large command and sends little of it.
type announcer struct{ sent int }

func (a *announcer) Read(p []byte) (int, error) {
	const head = "*1000\r\n$1000000\r\n"
	if a.sent == 0 {
		a.sent = copy(p, head)
		return a.sent, nil
	}
	if a.sent > 1000 {
		return 0, io.EOF
	}
	a.sent++
	p[0] = 'a'
	return 1, nil
}

// TestAnnouncedLengthAllocatesNothing checks that the buffer does not grow for bytes that have not
// arrived.
func TestAnnouncedLengthAllocatesNothing(t *testing.T) {
	r := NewReader(&announcer{})
	r.Limits = wide
	if _, err := readAll(r); err != io.EOF || cap(r.Buf) > tcp.SmallBytes {
		t.Errorf("%v with a buffer of %d bytes", err, cap(r.Buf))
	}
}

// FuzzReader checks that any input yields commands or an error, regardless of how it is split into
// reads.
func FuzzReader(f *testing.F) {
	for _, s := range []string{"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n", "SET k 'v w'\r\n", "*1\r\n$-1\r\n",
		"*2\r\n$1\r\na\r\n$9999999\r\n", "\r\n\r\n*0\r\n", "\"\\x0g\"\n", "*\r\n",
		"*5\r\n$0\r\n\r\n$0\r\n\r\n$0\r\n\r\n$0\r\n\r\n$0\r\n\r\nPING\r\n",
		"*2\r\n$9\r\n123456789\r\n$0\r\n\r\nPING\r\n"} {
		f.Add([]byte(s), uint64(1))
	}
	f.Fuzz(func(t *testing.T, in []byte, seed uint64) {
		whole, parts := NewReader(bytes.NewReader(in)), NewReader(&shreds{in, rand.New(rand.NewPCG(seed, 0))})
		limits := []Limits{wide, {Args: 4, ArgBytes: 8, Bytes: wide.Bytes}}[seed%2]
		whole.Limits, parts.Limits = limits, limits
		want, why := readAll(whole)
		got, err := readAll(parts)
		if fmt.Sprintf("%q", got) != fmt.Sprintf("%q", want) || why.Error() != err.Error() {
			t.Errorf("%q, %v in parts, %q, %v as a whole", got, err, want, why)
		}
		if _, isProtocol := errors.AsType[*ProtocolError](err); !isProtocol && err != errHTTP && err != io.EOF {
			t.Errorf("ended by %v", err)
		}
	})
}

// shreds is a reader that returns a few bytes at a time.
type shreds struct {
	left   []byte
	chance *rand.Rand
}

func (s *shreds) Read(p []byte) (int, error) {
	if len(s.left) == 0 {
		return 0, io.EOF
	}
	n := copy(p, s.left[:1+s.chance.IntN(len(s.left))])
	s.left = s.left[n:]
	return n, nil
}
