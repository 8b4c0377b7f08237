package systemtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/cmd/kvprove/observed"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

const (
	// attemptTimeout is how long an application waits for a node before it tries another one.
	attemptTimeout = time.Second
	// applicationHang is the time without progress after which the cluster counts as hung.
	applicationHang = 3 * time.Minute
)

// TestApplicationsUnderFaults checks what applications observe while one node at a time is paused or killed. They use
// no causal context, send each request to any node, time out, and retry at another node.
func TestApplicationsUnderFaults(t *testing.T) {
	systemTest(t)
	if testform.Race && *budget == 0 {
		t.Skip("real processes")
	}
	t.Parallel()
	const clients = 8 // of each workload
	c := newApplicationCluster(t)
	faults := make([]atomic.Pointer[nodeFault], len(c.nodes))
	var workloads []*applicationLoad
	endpoints := c.endpoints()
	for _, protocol := range []string{"http", "native"} {
		for _, bucket := range applicationBuckets {
			workloads = append(workloads, &applicationLoad{t: t, name: bucket + "/" + protocol, faults: faults,
				nodes: endpoints[protocol], hasSiblings: bucket == "siblings", hasDeadlines: protocol == "native"})
		}
	}
	running, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	for _, w := range workloads {
		for i := range uint64(clients) {
			a := &application{applicationLoad: w, number: i, r: rand.New(rand.NewPCG(c.r.Uint64(), i))}
			wg.Go(func() { a.run(running) })
		}
	}

	// A busy machine may need more faults until every workload has left an outdated write at a paused node.
	length := max(10*time.Second, *budget)
	var pauses, kills int64
	for began := time.Now(); !t.Failed(); {
		time.Sleep(time.Duration(300+c.r.IntN(700)) * time.Millisecond)
		i := slices.IndexFunc(workloads, func(w *applicationLoad) bool { return w.superseded.Load() == 0 })
		if i < 0 && kills > 0 && time.Since(began) > length {
			break
		}
		if i >= 0 && time.Since(began) > length+applicationHang {
			t.Errorf("%s: no write timed out at a paused node and was superseded during the pause", workloads[i].name)
		}
		victim := c.r.IntN(len(c.nodes))
		fault := &nodeFault{isPause: pauses < 2*(kills+1)}
		lasts := time.Duration(c.r.IntN(1500)) * time.Millisecond
		if fault.isPause {
			pauses++
			lasts += attemptTimeout * 3 / 2
		} else {
			kills++
		}
		fault.inject(c, victim, lasts, &faults[victim])
	}
	stop()
	wg.Wait()
	for _, w := range workloads {
		t.Logf("%s: %d reads, %d acknowledged writes, %d unknown outcomes, %d superseded in a pause, %d keys retired",
			w.name, w.reads.Load(), w.acknowledged.Load(), w.unknown.Load(), w.superseded.Load(), w.retired.Load())
		count(t, "pauses reads checked", w.reads.Load())
		count(t, "pauses writes superseded during a pause", w.superseded.Load())
	}
	count(t, "pauses stopped processes", pauses)
	count(t, "pauses kills", kills)
}

// nodeFault is a period during which a node certainly executes nothing. Its address identifies it.
type nodeFault struct{ isPause bool }

// inject pauses or kills node i for the given time, during which it publishes f in current.
func (f *nodeFault) inject(c *chaosCluster, i int, length time.Duration, current *atomic.Pointer[nodeFault]) {
	if f.isPause {
		c.pause(i, true)
		defer c.pause(i, false)
		pid := c.nodes[i].PID // the signal takes effect asynchronously
		if err := unix.Waitid(unix.P_PID, pid, nil, unix.WSTOPPED, nil); err != nil {
			c.t.Error(err)
		}
	} else {
		c.kill(i)
		defer c.start(i)
	}
	c.t.Logf("%s %s: %+v for %v", time.Now().Format(time.StampMilli), c.nodes[i].ID, *f, length)
	current.Store(f)
	time.Sleep(length)
	current.Store(nil)
}

// applicationLoad is the workload of the applications that use one protocol and one bucket.
type applicationLoad struct {
	t            *testing.T
	name         string // also the prefix of the keys
	nodes        []endpoint
	faults       []atomic.Pointer[nodeFault] // the current fault of each node, or nil
	hasSiblings  bool
	hasDeadlines bool // requests tell the node when their client gives up

	reads, acknowledged, unknown, retired atomic.Int64
	// superseded counts the writes that timed out at a paused node, and whose key received an acknowledged write before
	// that node resumed.
	superseded atomic.Int64
}

// application is the only writer of its keys, and makes one request at a time.
type application struct {
	*applicationLoad
	number uint64
	r      *rand.Rand
	node   int // received the last request
	serial int // makes keys and values unique
}

type applicationKey struct {
	observed.Key
	name    string
	history []string
	// isRetired is set if the key cannot be checked any longer.
	isRetired bool
}

// run uses several keys in turn. A late write therefore stays visible for some time, and a read precedes the next
// write that would hide it.
func (a *application) run(running context.Context) {
	keys := make([]*applicationKey, 6)
	for i := range keys {
		keys[i] = a.newKey()
	}
	for i := 0; running.Err() == nil; i = (i + 1) % len(keys) {
		a.read(keys[i])
		for range 1 + a.r.IntN(2) {
			a.write(keys[i])
		}
		if a.r.IntN(2) == 0 {
			a.read(keys[i])
		}
		if keys[i].isRetired {
			a.retired.Add(1)
			keys[i] = a.newKey()
		}
		time.Sleep(time.Duration(a.r.IntN(40)) * time.Millisecond) // leaves processor time to other tests
	}
	for _, k := range keys {
		a.read(k)
	}
}

func (a *application) newKey() *applicationKey {
	a.serial++
	return &applicationKey{Key: observed.Key{HasSiblings: a.hasSiblings},
		name: fmt.Sprintf("%s-%d-%d", a.name, a.number, a.serial)}
}

func (a *application) read(k *applicationKey) {
	var values []string
	a.retry(k, func(ctx context.Context) (_ string, err error) {
		values, err = a.nodes[a.node].read(ctx, k.name)
		return fmt.Sprintf("get %q", values), err
	})
	if k.isRetired {
		return
	}
	a.reads.Add(1)
	if err := k.CheckRead(values); err != nil {
		a.fail(k, err)
	}
}

// write puts or deletes k. Each attempt of a put has its own value, so that a read shows which of them took effect.
func (a *application) write(k *applicationKey) {
	isDelete := a.r.IntN(4) == 0
	var pause *nodeFault // an attempt has timed out during this pause
	var paused int
	a.retry(k, func(ctx context.Context) (string, error) {
		what, value := "delete", observed.Deleted
		if !isDelete {
			a.serial++
			value = fmt.Sprint("v", a.serial)
			what = "put " + value
		}
		fault := a.faults[a.node].Load()
		err := a.nodes[a.node].write(ctx, k.name, value)
		isWithinFault := fault != nil && fault == a.faults[a.node].Load()
		switch {
		case err == nil:
			k.Acknowledged(value)
			a.acknowledged.Add(1)
			if pause != nil && pause == a.faults[paused].Load() {
				a.superseded.Add(1)
			}
		case errors.Is(err, client.ErrInDoubt):
			k.Unknown(value)
			a.unknown.Add(1)
			if isWithinFault && fault.isPause {
				pause, paused = fault, a.node
			}
			// Without a deadline, a node drops only a request whose client closed the connection before the node had
			// begun to execute it. Any other request may still take effect after later writes.
			k.isRetired = k.isRetired || !a.hasDeadlines && !isWithinFault
		}
		return what, err
	})
}

// retry makes attempts at changing nodes until one succeeds or k is retired.
func (a *application) retry(k *applicationKey, attempt func(context.Context) (what string, err error)) {
	for began := time.Now(); !k.isRetired; time.Sleep(10 * time.Millisecond) {
		a.node = otherNode(a.r, a.node, len(a.nodes))
		sent := time.Now()
		ctx, cancel := context.WithTimeout(context.Background(), attemptTimeout)
		what, err := attempt(ctx)
		cancel()
		k.history = append(k.history[max(0, len(k.history)-20):], fmt.Sprintf("%s n%d %s: %q after %v",
			sent.Format(time.StampMilli), a.node+1, what, fmt.Sprint(err), time.Since(sent).Round(time.Millisecond)))
		if err == nil {
			return
		}
		if time.Since(began) > applicationHang {
			a.fail(k, errors.New("no attempt has succeeded"))
		}
	}
}

func (a *application) fail(k *applicationKey, err error) {
	a.t.Errorf("%s: %v; its last requests:\n%s", k.name, err, strings.Join(k.history, "\n"))
	k.isRetired = true
}
