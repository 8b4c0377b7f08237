package systemtest

import (
	"bufio"
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// publisherLoad is a Redis load whose results depend on ordered pipelines, transactions on unrelated keys and reads of
// the latest write. Each request goes to a random node, and none may fail.
type publisherLoad struct {
	t          *testing.T
	publishers []*publisher
	// isStrict is set once all nodes have the feature level of this version. Below it, only single keys are checked.
	isStrict atomic.Bool
	stop     func()

	balancer sync.RWMutex // read-locked by each request
	addrs    []string
}

// publisher writes the editions 1, 2 and so on. An edition is one pipeline, which sets the key data, then the key flag,
// and then the keys left and right in one command. Every other one is long enough to share a transaction.
type publisher struct {
	data, flag, left, right string

	acknowledged atomic.Int64
	firstStrict  atomic.Int64 // the first edition that began while the load was strict, or 0
}

func startPublishers(t *testing.T, r *rand.Rand, nodes []*chaosNode) *publisherLoad {
	l := &publisherLoad{t: t}
	l.use(nodes)
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	l.stop = func() { cancel(); running.Wait() }
	t.Cleanup(l.stop)
	for i := range 6 {
		p := &publisher{data: fmt.Sprint("data", i), flag: fmt.Sprint("flag", i), left: fmt.Sprint("left", i),
			right: fmt.Sprint("right", i)}
		l.publishers = append(l.publishers, p)
		for _, request := range []func(*publisher, *rand.Rand) error{l.publish, l.read} {
			r := rand.New(rand.NewPCG(r.Uint64(), 0))
			running.Go(func() {
				for ; ctx.Err() == nil; time.Sleep(time.Duration(r.IntN(20)) * time.Millisecond) {
					if err := request(p, r); err != nil {
						t.Error(err)
						return
					}
				}
			})
		}
	}
	return l
}

// use directs further requests to these nodes, and waits for those in progress.
func (l *publisherLoad) use(nodes []*chaosNode) {
	l.balancer.Lock()
	defer l.balancer.Unlock()
	l.addrs = nil
	for _, n := range nodes {
		l.addrs = append(l.addrs, n.Ready.Redis)
	}
}

func (l *publisherLoad) publish(p *publisher, r *rand.Rand) error {
	edition := p.acknowledged.Load() + 1
	if l.isStrict.Load() {
		p.firstStrict.CompareAndSwap(0, edition)
	}
	pipeline := fmt.Sprintf("SET %[2]s %[1]d\r\nSET %[3]s %[1]d\r\nMSET %[4]s %[1]d %[5]s %[1]d\r\n",
		edition, p.data, p.flag, p.left, p.right)
	for i := range edition % 2 * 6 {
		pipeline = fmt.Sprintf("SET %s-draft%d %d\r\n", p.data, i, edition) + pipeline
	}
	if _, err := l.send(r, pipeline, strings.Count(pipeline, "\n")); err != nil {
		return err
	}
	p.acknowledged.Store(edition)
	return nil
}

// read reads the keys against the order of their writes, so that no key may be older than the one before it.
func (l *publisherLoad) read(p *publisher, r *rand.Rand) error {
	acknowledged, isStrict := p.acknowledged.Load(), p.isAcknowledgedAsStrict()
	editions, err := l.send(r, fmt.Sprintf("MGET %s %s\r\nGET %s\r\nGET %s\r\n", p.left, p.right, p.flag, p.data), 4)
	switch {
	case err != nil:
		return err
	case slices.Min(editions) < acknowledged:
		return fmt.Errorf("%s: read the editions %v after %d was acknowledged", p.data, editions, acknowledged)
	case isStrict && editions[0] != editions[1]:
		return fmt.Errorf("%s: read part of an MSET: %v", p.data, editions)
	case isStrict && !slices.IsSorted(editions):
		return fmt.Errorf("%s: a pipeline has taken effect out of order: %v", p.data, editions)
	}
	return nil
}

func (p *publisher) isAcknowledgedAsStrict() bool {
	first := p.firstStrict.Load()
	return first > 0 && p.acknowledged.Load() >= first
}

// send returns the given number of replies, counting each element of an array. OK and a missing value are 0.
func (l *publisherLoad) send(r *rand.Rand, pipeline string, replies int) (numbers []int64, _ error) {
	l.balancer.RLock()
	defer l.balancer.RUnlock()
	addr := l.addrs[r.IntN(len(l.addrs))]
	conn, err := net.Dial("tcp", addr)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	_ = conn.SetDeadline(time.Now().Add(time.Minute))
	_, _ = fmt.Fprint(conn, pipeline) // the read reports a failure

	for lines := bufio.NewReader(conn); len(numbers) < replies; {
		line, err := lines.ReadString('\n')
		line = strings.TrimSpace(line)
		switch {
		case err != nil || line[0] == '-':
			return nil, fmt.Errorf("%q at %s: %s, %v", pipeline, addr, line, err)
		case line == "$-1" || line[0] != '$' && line[0] != '*':
			numbers = append(numbers, int64(numberIn(line)))
		}
	}
	return numbers, nil
}

// awaitEditions waits until each publisher has written an edition that began after the call.
func (l *publisherLoad) awaitEditions() {
	for i, before := range l.acknowledged() {
		for l.publishers[i].acknowledged.Load() < before+2 && !l.t.Failed() {
			time.Sleep(10 * time.Millisecond)
		}
	}
}

func (l *publisherLoad) acknowledged() (editions []int64) {
	for _, p := range l.publishers {
		editions = append(editions, p.acknowledged.Load())
	}
	return editions
}

// checkCopy verifies the keys of a backup that began after the given editions were acknowledged.
func (l *publisherLoad) checkCopy(what string, values map[string]string, want []int64) {
	l.t.Helper()
	for i, p := range l.publishers {
		var editions []int64
		for _, key := range []string{p.left, p.right, p.flag, p.data} {
			editions = append(editions, int64(numberIn(values["atomic/"+key])))
		}
		first := p.firstStrict.Load()
		isStrict := first > 0 && want[i] >= first
		switch {
		case slices.Min(editions) < want[i]:
			l.t.Errorf("%s has the editions %v of %s, but %d was acknowledged", what, editions, p.data, want[i])
		case isStrict && editions[0] != editions[1]:
			l.t.Errorf("%s has part of an MSET of %s: %v", what, p.data, editions)
		}
	}
}
