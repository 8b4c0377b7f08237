package limits

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm/budget"
)

// schedule hands out requests. It begins with each request once. It then repeats the large ones in
// waves, because a kind that takes unaccounted memory does harm only in numbers.
type schedule struct {
	mu    sync.Mutex
	first []*trial
	waves []*trial
	taken int // from the waves
}

// waveSize times the largest value exceeds the memory of a node.
const waveSize = 40

// newSchedule returns a schedule whose waves have the trials that match isLarge, or else all trials.
func newSchedule(trials []*trial, isLarge func(*trial) bool) *schedule {
	s := &schedule{}
	for _, i := range rand.Perm(len(trials)) {
		s.first = append(s.first, trials[i])
		if isLarge(trials[i]) {
			s.waves = append(s.waves, trials[i])
		}
	}
	if len(s.waves) == 0 {
		s.waves = s.first
	}
	return s
}

func (s *schedule) next() *trial {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.first) > 0 {
		t := s.first[0]
		s.first = s.first[1:]
		return t
	}
	s.taken++
	return s.waves[s.taken/waveSize%len(s.waves)]
}

// tally collects the outcomes of a load.
type tally struct {
	mu          sync.Mutex
	counts      map[string]*[outcomes]int // by protocol and type of client
	unsent      map[*trial]bool           // by fast clients
	largeServed map[*protocol]int
	faults      map[string]int
}

func (y *tally) count(client string, o outcome) {
	y.mu.Lock()
	defer y.mu.Unlock()
	if y.counts[client] == nil {
		y.counts[client] = new([outcomes]int)
	}
	y.counts[client][o]++
}

func (y *tally) fault(name string, r reply) {
	y.mu.Lock()
	defer y.mu.Unlock()
	y.faults[fmt.Sprintf("%s: %v: %.200s", name, r.outcome, errorClass(r.text))]++
}

func (y *tally) sent(t *trial) {
	y.mu.Lock()
	defer y.mu.Unlock()
	delete(y.unsent, t)
}

func (y *tally) servedLarge(p *protocol) {
	y.mu.Lock()
	defer y.mu.Unlock()
	y.largeServed[p]++
}

// missing lists what the load must still do to prove something.
func (y *tally) missing(protocols []*protocol) (missing []string) {
	y.mu.Lock()
	defer y.mu.Unlock()
	for t := range y.unsent {
		missing = append(missing, t.name()+" was not sent")
	}
	// Few large requests run at a time, so in a mix of many protocols one of them can be unlucky.
	if len(protocols) > 2 && len(y.largeServed) > 1 {
		return missing
	}
	for _, p := range protocols {
		if p != adminProtocol && y.largeServed[p] == 0 && selectedKinds.String() == "" {
			missing = append(missing, p.name+" served no large request")
		}
	}
	return missing
}

func formatCounts(counts *[outcomes]int) string {
	var texts []string
	for o, n := range counts {
		if n > 0 {
			texts = append(texts, fmt.Sprint(n, " ", outcome(o)))
		}
	}
	return strings.Join(texts, ", ")
}

func (y *tally) report(t *testing.T) {
	var table strings.Builder
	for _, client := range slices.Sorted(maps.Keys(y.counts)) {
		fmt.Fprintf(&table, "\n%-23s %s", client+":", formatCounts(y.counts[client]))
	}
	for p, n := range y.largeServed {
		fmt.Fprintf(&table, "\n%s served %d large requests of fast clients", p.name, n)
	}
	t.Logf("outcomes:%s", &table)
	for i, fault := range slices.Sorted(maps.Keys(y.faults)) {
		if i == 30 {
			t.Errorf("and %d more kinds of fault", len(y.faults)-i)
			break
		}
		t.Errorf("%d times: %s", y.faults[fault], fault)
	}
}

// load is the fast and slow clients of some protocols.
type load struct {
	tally
	nodes     []*node
	protocols []*protocol
	generated map[*protocol]*generator
	abandon   chan struct{}
	clients   sync.WaitGroup
}

// newLoad generates the requests of the protocols.
func newLoad(c *cluster, protocols []*protocol) *load {
	l := &load{nodes: c.nodes, generated: map[*protocol]*generator{}, abandon: make(chan struct{})}
	l.tally = tally{counts: map[string]*[outcomes]int{}, unsent: map[*trial]bool{},
		largeServed: map[*protocol]int{}, faults: map[string]int{}}
	for _, p := range protocols {
		l.generated[p] = generate(c, p)
		for _, t := range l.generated[p].trials {
			l.unsent[t] = true
		}
		if len(l.generated[p].trials) > 0 {
			l.protocols = append(l.protocols, p)
		}
	}
	if len(l.protocols) == 0 {
		c.t.Skip("no request kind matches -kinds")
	}
	return l
}

func isUpload(t *trial) bool   { return t.size() >= largeBytes }
func isDownload(t *trial) bool { return t.idle.bytes >= largeBytes }

// startFast starts count fast clients.
func (l *load) startFast(ctx context.Context, count int) {
	isLarge := func(t *trial) bool { return isUpload(t) || isDownload(t) || t.idle.outcome == refused }
	for _, p := range l.protocols {
		l.start(ctx, p, count, newSchedule(l.generated[p].trials, isLarge), pace{})
	}
}

// startSlow starts count slow clients, half of them senders and half readers.
func (l *load) startSlow(ctx context.Context, count int) {
	for _, p := range l.protocols {
		uploads := newSchedule(l.generated[p].trials, isUpload)
		uploads.first = uploads.waves
		l.start(ctx, p, count/2, uploads, pace{isSlowSender: true})
		downloads := newSchedule(l.generated[p].trials, isDownload)
		downloads.first = downloads.waves
		l.start(ctx, p, count/2, downloads, pace{isSlowReader: true})
	}
}

// start starts the share of count clients that use p. They begin no request after ctx is done.
func (l *load) start(ctx context.Context, p *protocol, count int, s *schedule, pace pace) {
	for i := range (count + len(l.protocols) - 1) / len(l.protocols) {
		n := l.nodes[max(0, i%(len(l.nodes)+1)-1)] // the first node gets a double share
		l.clients.Go(func() { l.runClient(ctx, p, n, s, pace) })
	}
}

// finish waits for the last requests. It abandons long transfers, because the clients could take a
// minute to complete those that they have begun.
func (l *load) finish() {
	timer := time.AfterFunc(budget.MaxWait, func() { close(l.abandon) })
	defer timer.Stop()
	l.clients.Wait()
}

func (l *load) runClient(ctx context.Context, p *protocol, n *node, s *schedule, pace pace) {
	c := conn{protocol: p, node: n, abandon: l.abandon}
	defer c.close()
	isSlow := pace.isSlowSender || pace.isSlowReader
	client := p.name + ", fast"
	if isSlow {
		client = p.name + ", slow"
	}
	backoff := func() time.Duration { return rand.N(500 * time.Millisecond) }
	for pause := backoff(); cli.Sleep(ctx, pause) && ctx.Err() == nil; {
		pause = backoff()
		r := c.connect()
		if r.outcome != served {
			l.count(client, r.outcome)
			if r.outcome != rejected && r.outcome != abandoned {
				l.fault(p.name+" "+p.hello.kind, r)
			}
			continue
		}
		t := s.next()
		if pace.isSlowSender {
			pace.burstBytes = rand.IntN(t.size())
		}
		if !isSlow {
			l.sent(t)
		}
		r = c.exchange(t.request, pace)
		l.count(client, r.outcome)
		if !isSlow && r.outcome == served && max(t.size(), r.bytes) >= largeBytes {
			l.servedLarge(p)
		}
		if !l.isAcceptable(t, r, isSlow) {
			l.fault(t.name(), r)
		}
		if r.outcome == served || r.outcome == invalid {
			pause = 0
		}
		if p != nativeProtocol && !isSlow && rand.IntN(2) == 0 {
			c.close() // there are fewer descriptors than clients, and the others must get a turn
		}
	}
}

// causedByOthers matches the errors that depend on what other clients have stored in a scratch key.
// The idle node need not have returned them.
var causedByOthers = regexp.MustCompile(`WRONGTYPE|NOSCRIPT|not an? (valid )?(float|integer|number)|` +
	`(?i:non-numeric)|overflow|NaN or Infinity`)

func (l *load) isAcceptable(t *trial, r reply, isSlow bool) bool {
	switch r.outcome {
	case invalid:
		return t.idle.outcome == invalid || causedByOthers.MatchString(r.text) ||
			l.generated[t.protocol].expected[errorClass(r.text)]
	case disconnected:
		return isSlow || r.wasSlow || t.idle.outcome == disconnected
	}
	return r.outcome != failed
}
