package frontendtest

import (
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/hashpages"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

// Commands that remove data succeed between refused writes.
func TestDeletesSucceedOnAFullDisk(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const capacity = 256 << 20
	t.Run("standalone", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			disk := vfs.NewMem()
			disk.SetCapacity(capacity)
			n := startLimited(t, disk, frontend.Options{})
			testFullDisk(t, n.frontEnds, hashpages.Sweeper{Store: n.options.Store, Node: n.options.Node}, disk)
		})
	})
	t.Run("cluster", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := startCluster(t, 1, 1, noFaults)
			testFullDisk(t, c.process(0).frontEnds, hashpages.Sweeper{Store: c.process(0).store}, c.disks[0])
		})
	})
}

// fillThroughRedis shrinks a disk, and writes until that is refused.
func fillThroughRedis(t *testing.T, c *connection, disk *vfs.Mem) {
	used, _, _ := disk.Usage("/db")
	disk.SetCapacity(used + 24<<20)
	filler := make([]byte, 100<<10)
	for i := 0; !strings.HasPrefix(c.redis("set", fmt.Sprint("filler", i), string(filler)).text, "MISCONF"); i++ {
		if i > 1000 {
			t.Fatal("the disk does not become full")
		}
		_, _ = rand.Read(filler)
		time.Sleep(20 * time.Millisecond)
	}
	time.Sleep(2 * time.Second)
	for i := 0; c.redis("set", fmt.Sprint("more", i), string(filler)).text == "OK" && i < 1000; i++ {
		synctest.Wait() // a flush in progress takes space that it then releases
	}
}

func testFullDisk(t *testing.T, f *frontEnds, sweeper hashpages.Sweeper, disk *vfs.Mem) {
	c, m := f.dial(viaRedis), f.dial(viaMemcached)
	fields := []string{"hset", "paged"}
	for i := range 2000 {
		fields = append(fields, fmt.Sprint(i), rand.Text())
	}
	c.redis(fields...)
	c.redis("hset", "hash", "a", "1", "b", "2")
	c.redis(strings.Fields("mset a 1 b 1 c 1 d 1 e 1 f 1 {t}1 1 {t}2 1")...)
	c.redis("set", "{t}large", strings.Repeat("v", 1_500_000))
	fillThroughRedis(t, c, disk)
	for _, step := range []string{"del a => 1", "unlink b => 1", "getdel c => 1", "expire d 100 => 1", "get d => 1",
		"del {t}1 {t}2 => 2", "hdel hash a => 1", "hdel paged 7 => 1", "del paged => 1"} {
		line, want, _ := strings.Cut(step, " => ")
		c.send("set new 1\r\n" + line + "\r\nset new 2\r\n")
		before, r, after := c.readRedis(), c.readRedis(), c.readRedis()
		if r.text != want || !strings.HasPrefix(before.text, "MISCONF") || !strings.HasPrefix(after.text, "MISCONF") {
			t.Errorf("%s: %q between %.20q and %.20q", line, r.text, before.text, after.text)
		}
	}
	// The check for free space panicked after a large read.
	if r := c.redis("copy", "{t}large", "{t}copy"); !strings.HasPrefix(r.text, "MISCONF") {
		t.Errorf("COPY: %.100q", r.text)
	}
	if r := c.redis("rename", "{t}large", "{t}renamed"); !strings.HasPrefix(r.text, "MISCONF") {
		t.Errorf("RENAME: %.100q", r.text)
	}
	m.send("set new 0 0 1\r\n1\r\ndelete e\r\nflush_all\r\n")
	set, del, flush := m.readLine(), m.readLine(), m.readLine()
	if !strings.HasPrefix(set, "SERVER_ERROR") || del != "DELETED" || flush != "OK" {
		t.Errorf("memcached: %q, %q, %q", set, del, flush)
	}
	if r := c.redis("flushall"); r.text != "OK" || c.redis("dbsize").text != "0" {
		t.Errorf("FLUSHALL: %s", r.text)
	}
	_, _ = sweeper.Pass(t.Context(), time.Now()) // begins the grace period
	if deleted, err := sweeper.Pass(t.Context(), time.Now().Add(time.Hour)); deleted < 10 || err != nil {
		t.Errorf("the sweeper has deleted %d keys: %v", deleted, err)
	}
}
