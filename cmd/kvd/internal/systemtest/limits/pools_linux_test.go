package limits

import (
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"
)

// TestIdlePools opens connections until the smallest node refuses one. All of them then send a
// pipeline at the same time.
func TestIdlePools(t *testing.T) {
	skipUnlessSelected(t)
	const descriptors = 4096
	var own syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &own); err != nil || own.Max < descriptors {
		t.Skipf("needs %d file descriptors", descriptors)
	}
	for _, p := range []struct {
		name, reply string
		connections int
	}{{"redis", "$-1\r\n", 1700}, {"memcached", "END\r\n", 1200}} {
		t.Run(p.name, func(t *testing.T) {
			n := startCluster(t, 1, limits{memoryBytes: 128 * mib, descriptors: descriptors,
				volumeBytes: 64 * mib}).nodes[0]
			addr := map[string]string{"redis": n.Ready.Redis, "memcached": n.Ready.Memcached}[p.name]
			var pool []net.Conn
			for {
				c, err := net.Dial("tcp", addr)
				must(t, err)
				defer c.Close()
				if !getMissingKey([]net.Conn{c}, 1, p.reply) {
					break
				}
				pool = append(pool, c)
			}
			if len(pool) < p.connections {
				t.Errorf("the node accepts %d idle connections, want %d", len(pool), p.connections)
			}
			if !getMissingKey(pool, 300, p.reply) {
				t.Error("a pipeline has failed")
			}
			t.Logf("%d connections, and a peak RSS of %d MiB", len(pool), n.usage().peakRSSBytes/mib)
			must(t, checkAlive(t, n))
		})
	}
}

// getMissingKey sends count commands on every connection, and then reports whether all get the reply.
func getMissingKey(pool []net.Conn, count int, reply string) bool {
	for _, c := range pool {
		_ = c.SetDeadline(time.Now().Add(hangTimeout))
		_, _ = io.WriteString(c, strings.Repeat("get missing\r\n", count)) // the read fails too
	}
	got := make([]byte, count*len(reply))
	for _, c := range pool {
		if _, err := io.ReadFull(c, got); err != nil || string(got) != strings.Repeat(reply, count) {
			return false
		}
	}
	return true
}
