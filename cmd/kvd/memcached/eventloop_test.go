package memcached

import (
	"fmt"
	"strings"
	"sync"
	"testing"
)

// Clients share a transaction on the event loop, so one of them can read another's uncommitted write.
func TestSharedTransactionReportsEachVersion(t *testing.T) {
	d := serve(t, Options{}, false)
	var values sync.Map // by CAS value
	var clients sync.WaitGroup
	for range 8 {
		c := dial(t, d)
		clients.Go(func() {
			for range 20 {
				c.Send("mg n v c\r\nma n N0 v c\r\nmn\r\n")
				for _, reply := range []string{c.answer(), c.answer()} {
					_, value, isHit := strings.Cut(reply, " | ")
					if other, _ := values.LoadOrStore(casOf(reply), value); isHit && other != value {
						t.Errorf("%s, but %s has the same CAS value", reply, other)
					}
				}
				if got := c.answer(); got != "MN" {
					t.Error(got)
				}
			}
		})
	}
	clients.Wait()
	story(t, dial(t, d), `mg n v => VA 3 | 159`)
}

// The event loop does not read a large value, so it hands the command over in the middle.
func TestCommandContinuesAfterTheEventLoop(t *testing.T) {
	c := dial(t, serve(t, Options{}, false))
	large := strings.Repeat("v", 70_000)
	c.do(storeCommand("set", len(large)))
	story(t, c, `set n 0 0 1|0 => STORED`)
	for i := 1; i <= 3*maxDedicatedRuns; i++ {
		c.Send("incr n 1\r\nget n k n\r\nmn\r\n")
		n := fmt.Sprintf("VALUE n 0 %d | %d | ", len(fmt.Sprint(i)), i)
		want := fmt.Sprintf("%d, %sVALUE k 0 70000 | large | %[2]sEND, MN", i, n)
		if got := c.answer() + ", " + strings.Replace(c.answer(), large, "large", 1) + ", " + c.answer(); got != want {
			t.Fatalf("%.200s, want %s", got, want)
		}
	}
}
