package server

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/peergate"
	"kvd/replication/ring"
)

// This is the invariant of core.TestLostDiskSimulation for nodes that have no cluster yet. A second cluster denies
// every key. So whatever the member list names, in whatever order the nodes start, and however the network is split,
// empty nodes bootstrap one only if no running node can know of the first. It stops when a former member calls.
//
// The empty nodes run the product's sessions and decisions in simulated time. A member only calls its peers.
func TestStartOrderSimulation(t *testing.T) {
	defer func(wait time.Duration) { callerWait = wait }(callerWait)
	callerWait = defaultCallerWait

	counts := map[string]int{}
	first := testform.Seed(t)
	for seed := first; seed < first+testform.Size[uint64](45, 60, 120) && !t.Failed(); seed++ {
		synctest.Test(t, func(t *testing.T) { newStartStory(t, seed, counts).run() })
	}
	t.Log(counts)
	for _, name := range []string{"second clusters", "claims", "members found by their calls"} {
		if first == 1 && counts[name] == 0 {
			t.Errorf("the fixed seeds have no %s", name)
		}
	}
}

const (
	longestRedial = 3 * time.Second // of netquic
	// newsTime is how long a node may take to act on what it has learned, because a poll is under way.
	newsTime = time.Second
)

// startStory is one seed of TestStartOrderSimulation.
type startStory struct {
	t      *testing.T
	seed   uint64
	counts map[string]int
	dir    string
	tasks  sync.WaitGroup

	mu        sync.Mutex
	rng       *rand.Rand
	steps     []string
	nodes     []*storyNode // the members of the former cluster, and two that it has removed
	former    *storyCluster
	listed    []*storyNode
	seeds     []string
	roundTrip time.Duration
	isEnding  bool // there are no more faults
}

type storyCluster struct {
	id        uint64
	members   []*storyNode
	isClaimed bool
}

type storyNode struct {
	ring.Member
	isApart    bool      // the side of a split
	movedAt    time.Time // when it last changed sides
	startedAt  time.Time
	stop       func()        // nil while it is down
	session    *emptySession // nil unless it looks for its cluster
	calledAt   time.Time     // when a former member first called this process
	isInformed bool          // an earlier process on this disk was called

	cluster  *storyCluster // nil if the disk is empty
	joinedAt time.Time
}

func newStartStory(t *testing.T, seed uint64, counts map[string]int) *startStory {
	s := &startStory{t: t, seed: seed, counts: counts, dir: t.TempDir(), rng: rand.New(rand.NewPCG(seed, 29)),
		former: &storyCluster{id: 1}, roundTrip: time.Millisecond}
	if s.rng.IntN(3) == 0 {
		s.roundTrip = 60*time.Millisecond + s.upTo(20*time.Millisecond)
	}

	size := []int{3, 5, 9}[seed%3]
	for i := range size + 2 {
		n := &storyNode{Member: ring.Member{ID: ring.NodeID(fmt.Sprint("n", i)), Addr: fmt.Sprint("node", i, ":1")}}
		s.nodes = append(s.nodes, n)
		if i < size {
			n.cluster, n.joinedAt = s.former, time.Now()
		}
	}
	s.former.members = s.nodes[:size]

	// The list has mostly lost its disks. n0 keeps its own, and only seeds may name it.
	for _, i := range s.rng.Perm(size + 1)[:max(1, s.rng.IntN(4))] {
		s.listed = append(s.listed, s.nodes[1+i])
	}
	if removed := s.nodes[size]; s.rng.IntN(2) == 0 && !slices.Contains(s.listed, removed) {
		s.listed = slices.Insert(s.listed, 0, removed) // no member calls the node that decides
	}
	if s.rng.IntN(4) == 0 {
		s.seeds = []string{s.anyNode().Addr}
	}
	for _, n := range s.nodes[1:] {
		if isListed := slices.Contains(s.listed, n); isListed != (s.rng.IntN(6) == 0) {
			n.cluster = nil
		}
	}
	return s
}

func (s *startStory) upTo(d time.Duration) time.Duration {
	return time.Duration(s.rng.Int64N(int64(d)))
}

func (s *startStory) anyNode() *storyNode { return s.nodes[s.rng.IntN(len(s.nodes))] }

// sleep releases the lock meanwhile, and reports whether the process is still running.
func (s *startStory) sleep(ctx context.Context, d time.Duration) bool {
	s.mu.Unlock()
	defer s.mu.Lock()
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func (s *startStory) note(step string, n *storyNode) {
	s.steps = append(s.steps, fmt.Sprintf("%s %s %s", time.Now().Format("04:05.000"), step, n.ID))
}

func (s *startStory) failf(format string, args ...any) {
	var list []ring.NodeID
	for _, n := range s.listed {
		list = append(list, n.ID)
	}
	s.t.Errorf("seed %d, with the list %v: %s after\n%s", s.seed, list, fmt.Sprintf(format, args...),
		strings.Join(s.steps, "\n"))
}

func (s *startStory) run() {
	defer s.tasks.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.rng.IntN(3) > 0 { // the list starts beside a running member
		s.start(s.nodes[0])
		for _, n := range s.listed {
			s.start(n)
			s.sleep(s.t.Context(), s.upTo(3*callerWait))
		}
	}
	pauses := []time.Duration{50 * time.Millisecond, 3 * time.Second, 10 * time.Second}
	for range 20 {
		s.sleep(s.t.Context(), s.upTo(pauses[s.rng.IntN(len(pauses))]))
		s.change()
	}

	s.isEnding = true
	for _, n := range s.nodes {
		s.move(n, false)
		s.start(n)
	}
	s.sleep(s.t.Context(), 20*time.Second)
	for _, n := range s.former.members {
		switch {
		case n.stop == nil:
			// It has found a second cluster that lacks it, and has ended with that error.
		case n.cluster == nil:
			s.failf("%s has found no cluster", n.ID)
		case n.cluster.isClaimed != (n.cluster != s.former):
			s.failf("%s is in cluster %d, which is claimed: %v", n.ID, n.cluster.id, n.cluster.isClaimed)
		}
	}
	for _, n := range s.nodes {
		s.crash(n)
	}
}

// change starts, stops or wipes a node, or moves it to the other side of a split.
func (s *startStory) change() {
	n := s.anyNode()
	if s.rng.IntN(2) == 0 {
		n = s.listed[s.rng.IntN(len(s.listed))]
	}

	switch choice := s.rng.IntN(8); {
	case choice < 2:
		s.move(n, !n.isApart)
	case n.stop == nil:
		s.start(n)
	case choice < 4:
		s.crash(n)
	case choice == 4 && n != s.nodes[0]:
		s.crash(n)
		s.note("wipes", n)
		n.cluster, n.isInformed = nil, false
		check(s.t, os.RemoveAll(s.dirOf(n)))
	}
}

func (s *startStory) dirOf(n *storyNode) string { return s.dir + "/" + string(n.ID) }

func (s *startStory) move(n *storyNode, isApart bool) {
	if n.isApart != isApart {
		s.note("moves", n)
		n.isApart, n.movedAt = isApart, time.Now()
	}
}

func (s *startStory) crash(n *storyNode) {
	if n.stop != nil {
		s.note("stops", n)
		n.stop()
		n.isInformed = n.isInformed || hasPassed(newsTime, n.calledAt)
		n.stop, n.session, n.calledAt = nil, nil, time.Time{}
	}
}

// hasPassed reports whether an event has happened, and at least d ago.
func hasPassed(d time.Duration, event time.Time) bool {
	return !event.IsZero() && time.Since(event) >= d
}

func (s *startStory) start(n *storyNode) {
	if n.stop != nil {
		return
	}
	s.note("starts", n)
	ctx, cancel := context.WithCancel(s.t.Context())
	n.stop, n.startedAt = cancel, time.Now()
	s.tasks.Go(func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if n.cluster == nil && ctx.Err() == nil {
			s.discover(ctx, n)
		}
		for ctx.Err() == nil {
			s.callPeers(n)
			s.sleep(ctx, longestRedial-s.upTo(2*time.Second))
		}
	})
}

// discover gives an empty node a cluster, or stops it if the one that it finds has no such member.
func (s *startStory) discover(ctx context.Context, n *storyNode) {
	c := &memberStartup{s: &settings{}, log: slog.New(slog.DiscardHandler), seeds: s.seeds}
	c.s.ID, c.s.Dir, c.s.initial = string(n.ID), s.dirOf(n), "a list"
	if err := errors.Join(os.MkdirAll(c.s.Dir, 0o700), c.recallMember()); err != nil {
		s.t.Error(err)
	}
	var list []ring.Member
	for _, m := range s.listed {
		list = append(list, m.Member)
	}

	var found *storyCluster
	session := c.newSession(emptyNode{Session: s.rng.Uint64() | 1, ID: n.ID, Addr: n.Addr}, false)
	session.poll = func(ctx context.Context, listed []ring.Member, seeds []string) (member string, r []pollResult) {
		s.mu.Lock()
		defer s.mu.Unlock()
		member, found, r = s.poll(ctx, n, listed, seeds)
		return member, r
	}
	n.session = session

	s.mu.Unlock()
	member, _, err := c.pollUntilDecided(ctx, session, list)
	s.mu.Lock()
	switch {
	case ctx.Err() != nil:
		return
	case err != nil:
		s.failf("%s: %v", n.ID, err)
		s.crash(n)
		return
	case member == "":
		s.note("bootstraps", n)
		s.checkBootstrap()
		s.counts["second clusters"]++
		found = &storyCluster{id: s.rng.Uint64(), members: s.listed}
	case !slices.Contains(found.members, n):
		s.crash(n)
		return
	case member == c.former:
		s.counts["members found by their calls"]++
	}
	n.session, n.cluster, n.joinedAt = nil, found, time.Now()
}

// poll queries one address after the other, so that the responses describe different moments.
func (s *startStory) poll(ctx context.Context, from *storyNode, listed []ring.Member,
	seeds []string) (member string, found *storyCluster, results []pollResult) {
	targets := slices.Clone(listed)
	for _, addr := range seeds {
		targets = append(targets, ring.Member{Addr: addr})
	}

	for _, target := range targets {
		s.sleep(ctx, s.roundTrip)
		r := pollResult{name: target.Addr, id: target.ID, err: context.DeadlineExceeded}
		switch n := s.nodes[slices.IndexFunc(s.nodes, func(n *storyNode) bool { return n.Addr == target.Addr })]; {
		case n.stop == nil || n.isApart != from.isApart:
		case n.cluster != nil:
			return n.Addr, n.cluster, nil
		case n.session != nil:
			response, _ := n.session.Call(ctx, emptyQuery, nil)
			r.node, r.err = decodeEmptyNode(response)
		}
		results = append(results, r)
	}
	return "", nil, results
}

func (s *startStory) callPeers(from *storyNode) {
	for _, n := range from.cluster.members {
		switch {
		case n.stop == nil || n.isApart != from.isApart:
		case n.session != nil:
			n.session.AdmitPeer(string(from.ID), from.Addr, "", nil)
			if n.calledAt.IsZero() {
				n.calledAt = time.Now()
			}
			if !s.isEnding && s.rng.IntN(3) == 0 { // before n can poll it
				s.crash(from)
				return
			}
		case n.cluster != nil && !n.cluster.isClaimed && n.cluster != s.former:
			n.cluster.isClaimed = peergate.IsFormerMember(*n.claim(), from.claim())
			if n.cluster.isClaimed {
				s.counts["claims"]++
			}
		}
	}
}

func (n *storyNode) claim() *peergate.Claim {
	return &peergate.Claim{Cluster: n.cluster.id, Version: 2, Since: uint64(n.joinedAt.UnixMilli())}
}

// checkBootstrap fails if a listed node has data or has been called, or if a running member could have called it.
func (s *startStory) checkBootstrap() {
	for _, n := range s.listed {
		if n.cluster != nil && hasPassed(newsTime, n.joinedAt) {
			s.failf("a second cluster, although %s has data", n.ID)
		}
		if n.isInformed || hasPassed(newsTime, n.calledAt) {
			s.failf("a second cluster, although a member has called %s", n.ID)
		}

		for _, m := range s.nodes {
			isPeer := m.stop != nil && m.cluster != nil && slices.Contains(m.cluster.members, n)
			since := slices.MaxFunc([]time.Time{m.startedAt, m.joinedAt, m.movedAt, n.movedAt}, time.Time.Compare)
			if isPeer && m.isApart == n.isApart && hasPassed(longestRedial+newsTime, since) {
				s.failf("a second cluster, although %s is running and can call %s", m.ID, n.ID)
			}
		}
	}
}
