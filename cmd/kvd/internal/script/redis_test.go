package script

import (
	"bufio"
	"flag"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/redis/resp"
	"kvd/cmd/kvprove/testform"
)

var (
	programCount = flag.Int("programs", 300, "the number of generated programs to compare with redis-server")
	firstSeed    = flag.Uint64("first-program", 0, "the seed of the first generated program")
)

// redisServer is a connection to a real Redis.
type redisServer struct {
	t    *testing.T
	conn net.Conn
	in   *bufio.Reader
}

// startRedis starts a server that listens only on a Unix socket, and stops it when the test ends.
func startRedis(t *testing.T) *redisServer {
	program, err := exec.LookPath("redis-server")
	if err != nil {
		t.Skip("the comparison with Redis needs redis-server in PATH")
	}
	dir, err := os.MkdirTemp("", "redis") // t.TempDir can be too long for the name of a socket
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = os.RemoveAll(dir) })
	socket := filepath.Join(dir, "socket")
	server := exec.Command(program, "--port", "0", "--unixsocket", socket, "--save", "", "--dir", dir)
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = server.Process.Kill()
		_ = server.Wait()
	})
	for began := time.Now(); ; time.Sleep(10 * time.Millisecond) {
		conn, err := net.Dial("unix", socket)
		if err == nil {
			t.Cleanup(func() { _ = conn.Close() })
			return &redisServer{t, conn, bufio.NewReader(conn)}
		}
		if time.Since(began) > time.Minute {
			t.Fatal("redis-server has not started:", err)
		}
	}
}

// eval returns the reply to a script in RESP2.
func (r *redisServer) eval(text string) string {
	_ = r.conn.SetDeadline(time.Now().Add(time.Minute))
	_, _ = fmt.Fprintf(r.conn, "*3\r\n$4\r\nEVAL\r\n$%d\r\n%s\r\n$1\r\n0\r\n", len(text), text)
	return r.read()
}

func (r *redisServer) read() string {
	reply, err := r.in.ReadString('\n')
	if err != nil {
		r.t.Fatal(err)
	}
	n, _ := strconv.Atoi(strings.TrimSpace(reply[1:]))
	switch {
	case reply[0] == '$' && n >= 0:
		body := make([]byte, n+2)
		if _, err := io.ReadFull(r.in, body); err != nil {
			r.t.Fatal(err)
		}
		reply += string(body)
	case reply[0] == '*':
		for range n {
			reply += r.read()
		}
	}
	return reply
}

// evalHere returns the reply of the engine to a script in RESP2.
func evalHere(e *Engine, text string) (string, error) {
	defer e.Flush()
	w := &resp.Writer{}
	_, err := run(e, Invocation{Reply: w}, text)
	return string(w.Out), err
}

// reduce removes lines from the body of a program for as long as its result differs from that of Redis.
func reduce(redis *redisServer, body string) string {
	e := NewEngine(Limits{Time: 100 * time.Millisecond, Bytes: DefaultLimits.Bytes})
	kept := strings.Split(body, "\n")
	for n := min(len(kept), 30); n > 0; n-- {
		for i := len(kept) - n; i >= 0; i = min(i-1, len(kept)-n) {
			fewer := slices.Concat(kept[:i], kept[i+n:])
			text := programHead + strings.Join(fewer, "\n") + programTail
			if got, err := evalHere(e, text); err == nil && got != redis.eval(text) {
				kept = fewer
			}
		}
	}
	return strings.Join(kept, "\n")
}

func TestGeneratedProgramsGiveTheResultsOfRedis(t *testing.T) {
	testform.Slow(t)
	redis, e := startRedis(t), NewEngine(Limits{Time: time.Minute, Bytes: DefaultLimits.Bytes})
	differing, failed := 0, 0
	for i := range *programCount {
		seed := *firstSeed + uint64(i)
		body := generateBody(seed)
		text := programHead + body + programTail
		want := redis.eval(text)
		if want[0] != '$' {
			t.Fatalf("program %d is invalid: %s\n%s", seed, want, text)
		}
		if strings.Contains(want, "failed") {
			failed++
		}
		if got, err := evalHere(e, text); got == want && err == nil {
			continue
		}
		body = reduce(redis, body)
		text = programHead + body + programTail
		got, err := evalHere(e, text)
		t.Errorf("program %d, reduced:\n%s\n  is %q, %v\nwant %q", seed, body, got, err, redis.eval(text))
		differing++
		if differing == 10 {
			t.Fatalf("stopped after %d programs", i+1)
		}
	}
	t.Logf("%d programs, of which %d end with an error", *programCount, failed)
	if failed > 10+*programCount/5 {
		t.Error("too many programs end early")
	}
}

// The expected replies of the tests that run without Redis must be right.
func TestConformanceCasesAreTheRepliesOfRedis(t *testing.T) {
	redis := startRedis(t)
	for _, c := range readCases(t, "testdata/language.txt") {
		if got := strings.TrimSpace(strings.ReplaceAll(redis.eval(c.text), "\r\n", " ")); got != c.want {
			t.Errorf("%s\nRedis replies %q\n          not %q", c.text, got, c.want)
		}
	}
}
