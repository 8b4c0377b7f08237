package redis

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/testform"
)

func TestLongPipelineDoesNotDeadlock(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	value := strings.Repeat("v", 20_000)
	reply := fmt.Sprintf("$%d\r\n%s\r\n", len(value), value)
	request := "*2\r\n$4\r\nECHO\r\n" + reply
	for name, o := range map[string]Options{"event loop": {}, "goroutine": {Bucket: asCluster},
		"TLS": {TLS: storetest.TLS(t)}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			d := serve(t, o)
			c := &terminal{storetest.Pipeline(t, d.Addr(), o.TLS != nil, 1500, request, reply, "")}
			story(t, c, `
				SET k v => +OK
				GET k => "v"`)
		})
	}
}

// The server has stopped executing commands, but the client still has to finish sending.
func TestQueuedRepliesArriveAfterQuit(t *testing.T) {
	t.Parallel()
	value := strings.Repeat("v", 20_000)
	reply := fmt.Sprintf("$%d\r\n%s\r\n", len(value), value)
	request := "*2\r\n$4\r\nECHO\r\n" + reply
	c := &terminal{storetest.Pipeline(t, serve(t, Options{}).Addr(), false, 600, request, reply,
		"QUIT\r\n"+strings.Repeat(request, 600))}
	if got := c.reply(); got != "+OK" {
		t.Error(got)
	}
}

// Closing a socket with unread input resets the connection, and discards the replies that the kernel
// has not delivered yet.
func TestUnreadInputDoesNotResetTheConnection(t *testing.T) {
	t.Parallel()
	c := dial(t, serve(t, Options{}))
	c.Send("PING\r\nQUIT\r\n" + strings.Repeat("PING\r\n", 2_000_000))
	if got, err := io.ReadAll(c.In); err != nil || string(got) != "+PONG\r\n+OK\r\n" {
		t.Errorf("%.50q, %v", got, err)
	}
}

// TestOversizedCommandIsRefusedAndSkipped checks that an oversized command does not close the
// connection.
func TestOversizedCommandIsRefusedAndSkipped(t *testing.T) {
	t.Parallel()
	c := dial(t, serve(t, Options{}))
	story(t, c, `SET k old => +OK`)
	c.Send("*140000\r\n$3\r\nDEL\r\n" + strings.Repeat("$1\r\nk\r\n", 139_999) + "MULTI\r\nDEL k\r\n" +
		"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8400000\r\n" + strings.Repeat("DEL k\r\n", 1_200_000) + "\r\nEXEC\r\n")
	for _, want := range []string{"-ERR the command has 140000 arguments; the limit is 131072", "+OK", "+QUEUED",
		"-ERR an argument has 8400000 bytes; the limit is 8388608", "-" + string(errAborted)} {
		if got := c.reply(); got != want {
			t.Errorf("%s, want %s", got, want)
		}
	}
	story(t, c, `GET k => "old"`)
}
