package memcached

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/cmd/kvprove/testform"
)

// readAll returns the commands parsed from r, and the error that ended them.
func readAll(r io.Reader) (all []string, err error) {
	in := newReader(r)
	in.IsAuthenticated = true
	for {
		var q request
		err := in.next(&q)
		if err == errMore {
			if err = in.fill(); err == nil {
				continue
			}
		}
		if _, isRefused := errors.AsType[replyError](err); isRefused {
			all = append(all, err.Error())
			continue
		}
		if err != nil {
			return all, err
		}
		all = append(all, fmt.Sprintf("%+v", q))
		for s := range statusNotText { // whatever can be parsed can be replied to
			for _, key := range q.keys {
				q.appendResult(nil, key, &result{status: s})
			}
		}
	}
}

// FuzzReader checks that any input yields commands or errors, regardless of how it is split into
// reads.
func FuzzReader(f *testing.F) {
	for _, s := range []string{"get a b\r\n", "set k 1 2 3\r\nabc\r\nget k\r\n", "set k 1 2 3 noreply\r\nabcd\r\n",
		"cas k 1 2 1 5\r\na\r\n", "set k x 0 5\r\nhello\r\nincr k 1\n", "set k 0 0 9999999\r\nabc", "\r\n \r\n",
		"gat 10 a b\r\ntouch a -1 noreply\r\ndelete a 0\r\nstats\r\n", "GET / HTTP/1.1\r\n\r\n", "\x80\x01",
		"ms k 3 T0\r\nabc\r\nmg k v\r\nms k 1\r\nabc\r\n", "SET k 0 0 1\r\na\r\n"} {
		f.Add([]byte(s), uint64(1))
	}
	f.Fuzz(checkSplitting)
}

func checkSplitting(t *testing.T, in []byte, seed uint64) {
	want, why := readAll(bytes.NewReader(in))
	got, err := readAll(&shreds{in, rand.New(rand.NewPCG(seed, 0))})
	if fmt.Sprint(got) != fmt.Sprint(want) || why.Error() != err.Error() {
		t.Errorf("%q, %v in parts, %q, %v as a whole", got, err, want, why)
	}
	if _, hasReply := errors.AsType[fatalError](err); !hasReply && err != errOtherProtocol && err != io.EOF {
		t.Errorf("ended by %v", err)
	}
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

// TestAnnouncedLengthAllocatesNothing checks that the buffer does not grow for bytes that have not
// arrived.
func TestAnnouncedLengthAllocatesNothing(t *testing.T) {
	r := newReader(strings.NewReader("set k 0 0 8000000\r\n" + strings.Repeat("v", 1000)))
	r.IsAuthenticated = true
	for err := error(nil); err == nil; err = r.fill() {
		if err := r.next(new(request)); err != errMore {
			t.Fatal(err)
		}
	}
	if cap(r.Buf) > tcp.SmallBytes {
		t.Errorf("a buffer of %d bytes", cap(r.Buf))
	}
}

// TestManyKeysAreParsedInParts bounds the parsed keys of a pipeline, which take more memory than
// their input.
func TestManyKeysAreParsedInParts(t *testing.T) {
	testform.Slow(t)
	d := serve(t, Options{}, false)
	c := dial(t, d)
	line := "get" + strings.Repeat(" k", maxWords-1) + "\r\n"
	const lines = 40
	go c.Send("get " + strings.Repeat(" ", maxGetLineBytes-10) + "k\r\n" + strings.Repeat(line, lines))
	for range 1 + lines {
		if got := c.reply(); got != "END" {
			t.Fatal(got)
		}
	}
}
