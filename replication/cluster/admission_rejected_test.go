package cluster

import (
	"bytes"
	"errors"
	"io"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testnode"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// timeless returns a logger that omits the time.
func timeless(w io.Writer) *slog.Logger {
	return slog.New(slog.NewTextHandler(w, &slog.HandlerOptions{
		ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
			if a.Key == slog.TimeKey {
				return slog.Attr{}
			}
			return a
		}}))
}

// The reason why a peer is rejected, or rejects this node, is logged for the operator.
func TestRefusalsAreLogged(t *testing.T) {
	for _, x := range []struct {
		name   string
		byPeer bool
		want   string
	}{
		{"n4", false, "rejected a node that is not a member of the cluster"},
		{"n2", false, "rejected a peer's certificate"},
		{"", false, "rejected a peer's certificate"},
		{"n2", true, "a peer rejects this node as a non-member"},
	} {
		got := logOfRefusal(t, func(c *Cluster) { c.PeerRefused(x.name, x.byPeer, errors.New("because")) })
		if strings.Count(got, "level=WARN msg=\""+x.want) != 1 || !strings.Contains(got, "because") {
			t.Errorf("%s, %v: %s", x.name, x.byPeer, got)
		}
	}
}

// A member rejects a node that has just joined until it learns of that node.
func TestBriefRefusalIsNoWarning(t *testing.T) {
	got := logOfRefusal(t, func(c *Cluster) {
		c.PeerRefused("n2", true, errors.New("because"))
		time.Sleep(time.Second)
		c.PeerUp("n2")
	})
	if !strings.Contains(got, `level=INFO msg="a peer rejects`) ||
		strings.Contains(got, `level=WARN msg="a peer rejects`) {
		t.Errorf("the log is:\n%s", got)
	}
}

// logOfRefusal returns what a member logs during events and the following joinGrace.
func logOfRefusal(t *testing.T, events func(*Cluster)) string {
	var log bytes.Buffer
	synctest.Test(t, func(t *testing.T) {
		place := fixture.Placement(3, 3, 0)
		events(newMember(t, nil, Options{Placement: place, Authority: 1, Logger: timeless(&log)}))
		time.Sleep(joinGrace)
		synctest.Wait()
	})
	return log.String()
}

// A node that is not in its peers' member list must not serve clients or direct them to those
// peers, as if they formed one cluster.
func TestRejectedNodeServesNoClients(t *testing.T) {
	synctest.Test(t, testRejectedNodeServesNoClients)
}

func testRejectedNodeServesNoClients(t *testing.T) {
	l := newLocalCluster(t, 4)
	c := l.nodes[3]
	served := func(want bool) {
		t.Helper()
		for _, op := range []*wire.Op{{Kind: wire.KindRing}, {Kind: wire.KindWrite, Key: []byte("k"), Level: ring.One},
			{Kind: wire.KindRead, Key: []byte("k"), Level: ring.One}} {
			response, err := LocalCaller{c}.Call(t.Context(), op.AppendTo(nil), nil)
			if err == nil {
				_, err = wire.DecodeResponse(response)
			}
			if want && err != nil || !want && !errors.Is(err, wire.ErrDraining) {
				t.Errorf("%v, served %v: %v", op.Kind, want, err)
			}
		}
	}
	for end := time.Now().Add(testnode.HangTimeout); time.Now().Before(end); { // until it has an incarnation
		if a, _ := c.Call(t.Context(), (&wire.Op{Kind: wire.KindWrite, Key: []byte("k")}).AppendTo(nil),
			nil); a[0] == 0 {
			break
		}
		time.Sleep(time.Millisecond)
	}
	served(true)
	l.down[3].Store(true) // it receives no messages
	synctest.Wait()       // a message that is still queued would count as acceptance by its sender
	for _, name := range []string{"n1", "n2", "n3"} {
		c.PeerRefused(name, true, errors.New("because"))
	}
	served(false)
	if r := c.Ring(); !r.Members[0].Refuses || r.Members[3].Refuses {
		t.Errorf("rejecting members: %+v", r.Members)
	}
	for _, name := range []string{"n1", "n2"} {
		c.PeerUp(name)
	}
	served(true)
}

// A duplicate node ID is logged once, and reported for as long as it lasts.
func TestDuplicateNodeIDIsReported(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		c := newMember(t, nil, Options{Placement: fixture.Placement(3, 3, 0), Logger: timeless(&log)})
		for range 5 {
			c.PeerDuplicated("n2", []string{"b:1", "a:1"})
			c.PeerDuplicated("n1", nil)
			time.Sleep(5 * time.Second)
		}
		r := c.Ring().Members
		if !slices.Equal(r[1].Duplicates, []string{"a:1", "b:1"}) || len(r[0].Duplicates) != 2 ||
			r[2].Duplicates != nil {
			t.Errorf("duplicates: %v, %v, %v", r[0].Duplicates, r[1].Duplicates, r[2].Duplicates)
		}
		if n := strings.Count(log.String(), "two nodes use the same ID"); n != 2 {
			t.Errorf("logged %d times:\n%s", n, log.String())
		}
		time.Sleep(time.Minute)
		c.loop.step(env.Event{Kind: env.EventTick})
		if r := c.Ring().Members; r[0].Duplicates != nil || r[1].Duplicates != nil {
			t.Error("the duplicate is still reported a minute after it has stopped")
		}
	})
}

// A peer with different --buckets is logged once, however many messages it sends.
func TestOtherClusterIsLoggedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log bytes.Buffer
		c := newMember(t, nil, Options{Placement: fixture.Placement(3, 3, 0), Logger: timeless(&log)})
		stop := runMember(t, c)
		m := env.Message{Kind: env.MsgCollect, Cluster: c.id + 1, Epoch: 1}
		for range 3 {
			c.HandlePeer("n2", [][]byte{m.AppendTo(nil)})
			time.Sleep(5 * time.Second)
		}
		_ = stop()
		if n := strings.Count(log.String(), "--buckets differ"); n != 1 {
			t.Errorf("logged %d times: %s", n, log.String())
		}
	})
}
