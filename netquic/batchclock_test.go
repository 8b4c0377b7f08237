package netquic

import (
	"context"
	"encoding/binary"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
)

// clockedLink is a client's stream or a peer link in simulated time.
type clockedLink struct {
	w    *groupWriter
	send func(msg []byte) // does not wait for the response
}

// A test message is a MessageType and an ID.
func typedMessage(t MessageType, id int) []byte {
	return binary.LittleEndian.AppendUint64([]byte{byte(t)}, uint64(id))
}

func classifyTyped(msg []byte) (MessageType, uint64) {
	return MessageType(msg[0]), binary.LittleEndian.Uint64(msg[1:])
}

// timedEcho responds after the time that it returns for a request.
type timedEcho func(req []byte) time.Duration

func (timedEcho) TryCall(_, _ []byte) ([]byte, bool) { return nil, false }

func (e timedEcho) Call(_ context.Context, req, dst []byte) ([]byte, error) {
	time.Sleep(e(req))
	return dst, nil
}

func clockedClient(t *testing.T, arrive timedEcho) clockedLink {
	s := serve(t, arrive, Options{})
	c := dial(t, s, Options{})
	if err := c.Connect(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.mu.Lock()
	for conn := range s.conns {
		conn.gate.means[RequestMessage].Store(0) // calls do not wait for memory for their responses
	}
	s.mu.Unlock()
	return clockedLink{c.links[0].current.Load().streams[0].out, func(msg []byte) {
		go func() {
			if _, err := c.Call(context.Background(), msg, nil); err != nil {
				t.Error(err)
			}
		}()
	}}
}

func clockedPeer(t *testing.T, arrive timedEcho) clockedLink {
	dir, names, addrs := authority(t), []string{"n0", "n1"}, []string{"127.0.0.1:1", "127.0.0.1:2"}
	var nodes [2]*node
	for i := range nodes {
		nodes[i] = startNode(t, addrs[i], Options{Cluster: clusterIdentity(t, dir, names[i])},
			PeerOptions{Peers: map[string]string{names[1-i]: addrs[1-i]}, Classify: classifyTyped}, &inbox{})
	}
	nodes[1].in.handle(func(from string, msg []byte) {
		_, id := classifyTyped(msg)
		if took := arrive(msg); took != noResponseTimeout {
			time.AfterFunc(took, func() { nodes[1].peers.Send(from, Request, typedMessage(ResponseMessage, int(id))) })
		}
	})
	time.Sleep(time.Second)
	return clockedLink{nodes[0].peers.list.Load().byName["n1"].current.Load().streams[Request],
		func(msg []byte) { nodes[0].peers.Send("n1", Request, msg) }}
}

// noResponseTimeout is the response time of a request that a peer ignores, and that a server
// responds to after all others.
const noResponseTimeout = time.Second

// TestBatchesFollowResponses sends requests at a fixed rate, and counts the writes to the stream and
// the requests that were delayed. The queueing delay is given, because simulated time has none.
func TestBatchesFollowResponses(t *testing.T) {
	testform.Slow(t)
	const requests, us, ms = 300, time.Microsecond, time.Millisecond
	every := func(took time.Duration) func(int) time.Duration { return func(int) time.Duration { return took } }
	from := func(first, last int, took time.Duration) func(int) time.Duration {
		return func(id int) time.Duration {
			if first <= id && id <= last {
				return took
			}
			return ms
		}
	}
	for _, c := range []struct {
		name               string
		queueing, interval time.Duration
		took               func(id int) time.Duration
		maxWrites          int
		maxDelay           time.Duration
		promptFrom         int // no request is delayed from this one on
	}{
		{"busy", 500 * us, 50 * us, every(ms), 95, ms, requests},
		{"lone requests", 500 * us, 2 * ms, every(ms), requests, 0, 0},
		{"few requests", 500 * us, 200 * us, every(ms), requests, 0, 0},
		{"spare CPU time", 99 * us, 50 * us, every(ms), requests, 0, 0},
		{"distant or slow", 500 * us, 500 * us, every(20 * ms), requests, 0, 0},
		{"one batch unanswered", 200 * us, 50 * us, from(150, 175, noResponseTimeout), 95, 2400 * us, requests},
		{"responses cease", 100 * us, 50 * us, from(120, requests, noResponseTimeout), 200, 1200 * us, 220},
		{"overloaded", time.Second, 500 * us, from(100, requests, noResponseTimeout), requests, maxHold, 170},
	} {
		for name, connect := range map[string]func(*testing.T, timedEcho) clockedLink{
			"client": clockedClient, "peer": clockedPeer} {
			t.Run(c.name+"/"+name, func(t *testing.T) {
				inSimulatedTime(t, func(t *testing.T) {
					var mu sync.Mutex
					var began time.Time
					arrived := make([]time.Duration, 0, requests)
					l := connect(t, func(req []byte) time.Duration {
						mu.Lock()
						defer mu.Unlock()
						_, id := classifyTyped(req)
						arrived = append(arrived, time.Since(began)-time.Duration(id)*c.interval)
						return c.took(int(id))
					})
					time.Sleep(time.Second)
					l.w.mu.Lock()
					l.w.hold.queueing = func() time.Duration { return c.queueing }
					before := l.w.batchesTaken
					l.w.mu.Unlock()
					began = time.Now()
					for id := range requests {
						l.send(typedMessage(RequestMessage, id))
						synctest.Wait()
						time.Sleep(c.interval)
						synctest.Wait()
					}
					time.Sleep(2 * noResponseTimeout)
					mu.Lock()
					defer mu.Unlock()
					l.w.mu.Lock()
					defer l.w.mu.Unlock()
					if len(arrived) != requests {
						t.Fatalf("%d of %d requests arrived", len(arrived), requests)
					}
					if writes := int(l.w.batchesTaken - before); writes > c.maxWrites {
						t.Errorf("%d writes, want at most %d", writes, c.maxWrites)
					}
					if delay := slices.Max(arrived); delay > c.maxDelay {
						t.Errorf("a request was delayed by %v, want at most %v", delay, c.maxDelay)
					}
					if slices.ContainsFunc(arrived[c.promptFrom:], func(d time.Duration) bool { return d > 0 }) {
						t.Errorf("delays from request %d: %v, want none", c.promptFrom, arrived[c.promptFrom:])
					}
				})
			})
		}
	}
}

// TestWhatReleasesAHeldBatch checks that each event sends the held requests without further delay.
func TestWhatReleasesAHeldBatch(t *testing.T) {
	queue := func(w *groupWriter, t MessageType, id uint64, bytes int) {
		w.tryTyped(kindMessage, make([]byte, bytes), 1<<20, t, id)
	}
	for name, release := range map[string]func(w *groupWriter){
		"the response":      func(w *groupWriter) { w.noteResponse(w.marker()) },
		"a queued response": func(w *groupWriter) { queue(w, ResponseMessage, 9, 1) },
		"a one-way message": func(w *groupWriter) { queue(w, OneWayMessage, 0, 1) },
		"a short timeout":   func(w *groupWriter) { queue(w, requestType(99), 9, 1) },
		"a full batch":      func(w *groupWriter) { queue(w, RequestMessage, 9, fullBatchBytes) },
		"the time limit":    func(w *groupWriter) { time.Sleep(time.Nanosecond) },
		"closing":           (*groupWriter).close,
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newGroupWriter(&sink{}, nil)
			w.enableHolding(func() time.Duration { return time.Second })
			w.hold.clock.score = maxScore
			go w.run()
			defer w.abort()
			for id := range uint64(minBusyRequests + 2) {
				queue(w, RequestMessage, id+1, 1)
				synctest.Wait()
			}
			w.noteResponse(w.marker() + 1)
			time.Sleep(maxHold - time.Nanosecond)
			synctest.Wait()
			if got, want := w.queued(), 3*(messageBytes+1); got != want {
				t.Fatalf("%d bytes are held, want %d", got, want)
			}
			release(w)
			synctest.Wait()
			if got := w.queued(); got != 0 {
				t.Errorf("%d bytes are held after %s", got, name)
			}
		})
	}
}
