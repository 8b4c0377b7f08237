package frontendtest

import (
	"context"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/cmd/kvd/internal/frontend/storetest"
	"kvd/cmd/kvprove/testform"
	"kvd/replication"
	"kvd/replication/client"
)

// heldStore holds the writes of the key "slow", and the first attempt for the key "refused", which
// it then refuses as overloaded.
type heldStore struct {
	frontend.Store
	held    chan struct{} // receives a value for each such write
	release chan struct{}
}

func (s heldStore) hold() {
	s.held <- struct{}{}
	<-s.release
}

func (s heldStore) Start(requests []*frontend.Request) {
	for _, r := range requests {
		go func() {
			switch key := string(r.Op.Key); {
			case key == "atomic/refused" && string(r.Op.Value) == "old":
				s.hold()
				r.Done(replication.Held{}, client.ErrOverloaded)
				return
			case key == "atomic/slow":
				s.hold()
			}
			s.Store.Start([]*frontend.Request{r})
		}()
	}
}

func (s heldStore) Put(ctx context.Context, key, value []byte, o client.WriteOptions) (client.Written, error) {
	if string(key) == "atomic/slow" {
		s.hold()
	}
	return s.Store.Put(ctx, key, value, o)
}

// The kernel tells how a connection was closed, so these tests need TCP and the real clock.
func startHeldStore(t *testing.T) (heldStore, server) {
	o := startLinkedCluster(t, 1)
	store := heldStore{o.Store, make(chan struct{}, 1), make(chan struct{})}
	o.Store, o.Window = store, frontend.NewWindow(nil)
	o.Window.Take(4 * o.Window.Allowance()) // all of it
	return store, dialects[viaRedis].serve(t, o)
}

func TestDelayedWriteOfAClientThatHasGivenUpUndoesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	for name, c := range map[string]struct{ request, key string }{
		"pipeline": {"SET slow v\r\nSET key old\r\n", "key"},
		"MSET":     {"MSET slow v key old\r\n", "key"},
		"repeat":   {"SET refused old\r\n", "refused"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			store, s := startHeldStore(t)
			impatient, other := storetest.Dial(t, s.Addr()), storetest.Dial(t, s.Addr())
			impatient.Send(c.request)
			<-store.held
			time.Sleep(frontend.UnavailableTimeout)
			_ = impatient.Conn.(*net.TCPConn).CloseWrite() // like Close, but the test sees the end
			exchange{"SET " + c.key + " new\r\n", "+OK\r\n"}.run(other)
			close(store.release)
			replies, err := io.ReadAll(impatient.In)
			if err != nil || !strings.Contains(string(replies), "closed its") {
				t.Errorf("got %q, %v; want a refusal", replies, err)
			}
			exchange{"GET " + c.key + "\r\n", "$3\r\nnew\r\n"}.run(other)
		})
	}
}

func TestClientThatClosesAtOnceLosesNoDelayedWrite(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	store, s := startHeldStore(t)
	hasty, other := storetest.Dial(t, s.Addr()), storetest.Dial(t, s.Addr())
	began := time.Now()
	hasty.Send("SET slow v\r\nSET a 1\r\nSET b 1\r\nMSET c 1 last 1\r\n")
	_ = hasty.Close()
	defer close(store.release)
	if time.Since(began) > 200*time.Millisecond {
		t.Skip("the machine has delayed the close, so the client looks like one that has timed out")
	}
	<-store.held
	time.Sleep(frontend.UnavailableTimeout)
	store.release <- struct{}{}
	await(t, "the writes", func() bool {
		other.Send("EXISTS a b c last\r\n")
		reply, _ := other.In.ReadString('\n')
		return reply == ":4\r\n"
	})
}
