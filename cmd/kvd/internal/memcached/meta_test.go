package memcached

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"

	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/replication/ring"
)

// eachStore runs a test on a standalone node and on a cluster of one member.
func eachStore(t *testing.T, test func(t *testing.T, d *Server)) {
	storetest.EachStore(t, func(t *testing.T, o Options) {
		o.Flush = true
		d := New(o)
		if err := d.Listen("127.0.0.1:0"); err != nil {
			t.Fatal(err)
		}
		d.Start()
		defer d.Close()
		test(t, d)
	})
}

func TestMetaCommands(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		story(t, dial(t, d), `
			mn => MN
			mg k v k O1 s => EN kk O1
			ms k 3 F7 T100 k Oab s|one => HD kk Oab s3
			mg k s f t v u Lx Py => VA 3 s3 f7 t100 | one
			get k => VALUE k 7 3 | one | END
			mg k t T200 => HD t100
			mg k T0 t => HD t-1
			ms k 1 ME c|x => NS c0
			ms l 1 MR|x => NS
			ms l 1 MA|x => NS
			ms l 1 MR C5|x => NF
			ms l 1 MA N50 F2|x => HD
			ms l 1 MP F9 T0 s|y => HD s2
			mg l f t v => VA 2 f2 t50 | yx
			md l x F3 => HD
			mg l f s => HD f3 s0
			md l k => HD kl
			md l q => NF
			ma n => NF
			ma n N100 J5 v t => VA 1 t100 | 5
			ma n N100 J5 v => VA 1 | 6
			ma n MD D9 T0 t v => VA 1 t-1 | 0
			ma m N100 T200 t => HD t200
			ma k => `+string(errNoNumber)+`
			ms YSBi 1 b k|x => HD kYSBi b
			mg YSBi b v => VA 1 | x
			mg YSBi v => EN
			me none => EN
			mg k T-1 v => VA 3 | one
			mg k => EN
			ms k 1 q|1
			ma k q v
			mg none q
			md n q
			ms k 1 q ME|x => NS
			mg k q v => VA 1 | 2`)
	})
}

// casOf returns the token of the last flag in the first line of a reply.
func casOf(reply string) string {
	words := strings.Fields(strings.Split(reply, " | ")[0])
	return words[len(words)-1][1:]
}

func TestMetaWritesReturnTheirCASValue(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		old := "1"
		for _, write := range []string{"ms k 1 c|1", "ms k 1 T99 c|1", "ms k 1 MA c|1", "ma k v c", "mg k T50 v c"} {
			got := casOf(c.doLines(write))
			if stored := numberOf(c, "gets k"); got != stored || got == old {
				t.Errorf("%s returned %s after %s, and the item has %s", write, got, old, stored)
			}
			story(t, c, fmt.Sprintf(`
				ms k 1 C%[1]s|x => EX
				ms k 1 MP C%[1]s|x => EX
				ma k C%[1]s => EX
				md k C%[1]s => EX
				mg k v C%[2]s => HD`, old, got))
			old = got
		}
		story(t, c, fmt.Sprintf(`
			me k => ME k exp=50 cas=%[1]s size=2
			mg k v C2 => VA 2 | 12
			md k C%[1]s => HD`, old))
	})
}

// The commands of a pipeline share a transaction, in which values have no versions yet.
func TestCASValuesWithinAPipeline(t *testing.T) {
	eachStore(t, func(t *testing.T, d *Server) {
		c := dial(t, d)
		c.Send("ms k 1 c\r\na\r\nmg k v c\r\nms k 1 C18446744073709551615\r\nx\r\nms l 1 c\r\nl\r\n" +
			"ms k 1 c\r\nb\r\nmg k v c\r\n")
		got := []string{c.reply(), c.reply(), c.reply(), c.reply(), c.reply(), c.reply()}
		first, l, k := casOf(got[0]), numberOf(c, "gets l"), numberOf(c, "gets k")
		want := []string{"HD c" + first, "VA 1 c" + first + " | a", "EX", "HD c" + l, "HD c" + k, "VA 1 c" + k + " | b"}
		if !slices.Equal(got, want) || first == k {
			t.Errorf("got %q, want %q", got, want)
		}
	})
}

func TestRefusedMetaCommandChangesNothing(t *testing.T) {
	c := dial(t, serve(t, Options{}, false))
	story(t, c, `ms k 1|1 => HD`)
	for line, want := range map[string]string{
		"mg k N30 q": "flag N is not supported", "mg k R30": "flag R is not", "mg k h": "flag h is not",
		"mg k l T-1": "flag l is not", "md k I": "flag I is not", "ms k 4 E5 q|md k": "flag E is not",
		"ms k 4 z|md k": "invalid flag", "md k q q": "duplicate flag", "ma k Dx": "bad token",
		"ma k MX":       "invalid mode",
		"ms k 4 M|md k": "invalid mode", "ms k 4 F4294967296|md k": "bad token", "md k! b": "error decoding key",
		"md k O" + strings.Repeat("o", maxOpaqueBytes+1): "opaque token too long: the limit is 32 bytes",
		"md " + strings.Repeat("k", maxKeyBytes+1):       "bad command line format",
	} {
		if got := c.doLines(line); !strings.HasPrefix(got, "CLIENT_ERROR "+want) {
			t.Errorf("%s: %s", line, got)
		}
		story(t, c, `mg k v => VA 1 | 1`)
	}
}

// Older versions accepted such keys.
func TestKeysThatResembleHashPagesAreOrdinary(t *testing.T) {
	key := string(ring.Companion(nil, []byte("k"), []byte("page")))
	c := dial(t, serve(t, Options{}, false))
	for _, step := range [][2]string{{"set " + key + " 0 0 1|x", "STORED"}, {"mg " + key, "HD"},
		{"delete " + key, "DELETED"}} {
		if got := c.doLines(step[0]); got != step[1] {
			t.Errorf("%q: %s", step[0], got)
		}
	}
}

// A client may take the error for the end of its multi-key read, and the next value for the reply
// to another command.
func TestFailedQuietGetClosesTheConnection(t *testing.T) {
	d := serve(t, Options{Auth: storetest.NewUsers(t).Enable().Auth()}, false)
	c := dial(t, d)
	story(t, c, loginAs("updater")+`ms a/k 1|v => HD
		mg b/k v q|mg a/k v q|mn => `+denied)
	if got := c.reply(); got != "EOF" {
		t.Error(got)
	}
}

func FuzzMeta(f *testing.F) {
	for _, s := range []string{"g k v f t T30 c k O1 q", "s YSBi 1 b MA N5 C7 F1\r\nx", "d k x C1", "e k b", "n",
		"a k N0 J1 D2 M- T5 t v", "s k 2 I\r\nab\r\nmg k \xff"} {
		f.Add(s, uint64(1))
	}
	f.Fuzz(func(t *testing.T, line string, seed uint64) { checkSplitting(t, []byte("m"+line+newline), seed) })
}

// A client may read a write that has not been synced yet, and must still get the CAS value of that write.
func TestConcurrentClientsSeeOneValuePerVersion(t *testing.T) {
	d := serve(t, Options{}, false)
	var values sync.Map // by CAS value
	var clients sync.WaitGroup
	for range 8 {
		c := dial(t, d)
		clients.Go(func() {
			for range 20 {
				c.Send("mg n v c\r\nma n N0 v c\r\nmn\r\n")
				for _, reply := range []string{c.reply(), c.reply()} {
					_, value, isHit := strings.Cut(reply, " | ")
					if other, _ := values.LoadOrStore(casOf(reply), value); isHit && other != value {
						t.Errorf("%s, but %s has the same CAS value", reply, other)
					}
				}
				if got := c.reply(); got != "MN" {
					t.Error(got)
				}
			}
		})
	}
	clients.Wait()
	story(t, dial(t, d), `mg n v => VA 3 | 159`)
}
