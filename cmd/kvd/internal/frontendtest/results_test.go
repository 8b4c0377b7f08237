package frontendtest

import (
	"io"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
)

// exchangeRaw sends commands, and returns all replies.
func exchangeRaw(conn *connection, commands string) string {
	conn.send(commands)
	_ = conn.SetReadDeadline(time.Now().Add(time.Second))
	replies, _ := io.ReadAll(conn.in) // until the deadline
	return string(replies)
}

// The leader commits a command, but its response is lost. The next leader had no result if that
// was large or contained a version.
func TestResultSurvivesItsLeader(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	value := strings.Repeat("v", 10_000)
	bulk, list := "$10000\r\n"+value+"\r\n", strings.Repeat("RPUSH {t} "+value+"\r\n", 30)
	cases := []struct {
		protocol               protocol
		prepare, command, want string
		versions               string // if set, its replies are those that the command must have
	}{
		{viaRedis, "SET {t} " + value + " NX\r\n", "GETDEL {t}\r\n", bulk, ""},
		{viaRedis, list, "LPOP {t} 10\r\n", "*10\r\n" + strings.Repeat(bulk, 10), ""},
		{viaRedis, list, strings.Repeat("LPOP {t}\r\n", 31), strings.Repeat(bulk, 30) + "$-1\r\n", ""},
		{viaMemcached, "add {t} 0 0 1\r\n1\r\n", "ma {t} c\r\n", "", "mg {t} c\r\n"},
		{viaMemcached, "add {t} 0 0 1\r\n1\r\n", "ms {t}a 1 c ME\r\na\r\nma {t} c\r\n", "",
			"mg {t}a c\r\nmg {t} c\r\n"},
	}
	for i, x := range cases {
		run := func(t *testing.T) {
			var commits [3]atomic.Int32
			c := startCluster(t, 1, 3, func(node int, call storeCall) *fault {
				if call.isWrite {
					commits[node].Add(1)
				}
				return nil
			})
			leader, sender := c.process(c.leaderOfTag()), c.process((c.leaderOfTag()+1)%3)
			exchangeRaw(sender.dial(viaRedis), "MSET {t}x 1 {t}y 1\r\n") // establishes the leader
			conn := sender.dial(x.protocol)
			exchangeRaw(conn, x.prepare)
			commits[leader.index].Store(0)
			c.change(func() { c.net.Cut(leader.name, sender.name) })
			got, want := exchangeRaw(conn, x.command), x.want
			if x.versions != "" {
				want = exchangeRaw(conn, x.versions)
			}
			if got != want || strings.Contains(got, "ERROR") || commits[leader.index].Load() == 0 {
				t.Errorf("%.40q: got %d bytes, %.80q; want %.80q", x.command, len(got), got, want)
			}
		}
		t.Run(strconv.Itoa(i), func(t *testing.T) { synctest.Test(t, run) })
	}
}
