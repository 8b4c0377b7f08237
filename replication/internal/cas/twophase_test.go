package cas

import (
	"errors"
	"slices"
	"testing"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// trio is one partition with three acceptors, and its current leader. The test plays the other
// partitions of a two-phase commit.
type trio struct {
	*Leader
	t         *testing.T
	acceptors [3]AcceptorState
	records   [3]map[string]Record
	// unreachable and full are the acceptors that get no messages, and those that refuse each Accept.
	unreachable, full set
	loses             func(*Message) bool // may be nil
	done              map[*Request]bool
}

// newTrio returns a partition whose keys a and b have the value "old".
func newTrio(t *testing.T) *trio {
	p := &trio{t: t, done: map[*Request]bool{}}
	for i := range p.acceptors {
		p.acceptors[i].Whole = true
		p.records[i] = map[string]Record{}
	}
	p.elect()
	p.want(p.transact(writesOf([]byte("old"), "a", "b"), nil), nil)
	p.tick()
	return p
}

// elect begins a later round with a new leader.
func (p *trio) elect() {
	round := max(p.acceptors[0].Promised, p.acceptors[1].Promised, p.acceptors[2].Promised)
	p.Leader = &Leader{Proposer: 7, IsQuorum: func(ids []ring.NodeID) bool { return len(ids) >= 2 },
		Owners: func() []ring.NodeID { return names[:3] }}
	p.Begin(round)
	p.run()
}

// run delivers messages until there are none.
func (p *trio) run() {
	for len(p.Sends) > 0 {
		s := p.Sends[0]
		p.Sends = p.Sends[1:]
		for i, id := range names[:3] {
			isAddressed := (s.To == "" || s.To == id) && !slices.Contains(s.Except, id)
			if isAddressed && p.unreachable>>i&1 == 0 && (p.loses == nil || !p.loses(&s.Message)) {
				response := p.respond(i, &s.Message)
				p.Receive(id, &response, 0)
			}
		}
	}
	for _, r := range p.Done {
		p.done[r] = true
	}
	p.Done = nil
}

func (p *trio) respond(i int, m *Message) Message {
	if m.Kind == Accept && p.full>>i&1 != 0 {
		return Message{Kind: Accepted, Verdict: Failed, Round: m.Round, ID: m.ID, Key: m.Key}
	}
	key := string(m.Key)
	if m.Kind == Promise {
		key = string(CommitKey(0))
	}
	response, next, _ := p.acceptors[i].Respond(m, p.records[i][key])
	p.records[i][key] = next
	return response
}

// tick lets enough time pass for a resend.
func (p *trio) tick() {
	for range 2 {
		p.Resend()
		p.run()
	}
}

func (p *trio) request(key string, r *Request) *Request {
	p.Add([]byte(key), r, 0)
	p.run()
	return r
}

func (p *trio) put(key, value string) *Request {
	return p.request(key, &Request{Write: wire.Change{Value: []byte(value)}})
}

func (p *trio) get(key string) *Request { return p.request(key, &Request{IsRead: true}) }

func (p *trio) transact(txn *wire.Txn, step *wire.Step) *Request {
	txn.Step = step
	return p.request("a", &Request{IsRead: step == nil && len(txn.Writes) == 0, Txn: &Txn{Txn: txn}})
}

// prepare sends a Prepare whose age is its ID.
func (p *trio) prepare(id uint64, txn *wire.Txn) *Request {
	return p.transact(txn, &wire.Step{Kind: wire.Prepare, ID: id, Age: id, Home: 1})
}

func (p *trio) open(id uint64) {
	if err := p.Open(Mark{ID: id, Parts: []ring.Partition{1}}); err != nil {
		p.t.Fatal(err)
	}
}

func (p *trio) decide(id uint64) *Request {
	return p.transact(writesNew("a"), &wire.Step{Kind: wire.Decide, ID: id, Age: id})
}

func (p *trio) step(kind wire.StepKind, id uint64) *Request {
	return p.transact(new(wire.Txn), &wire.Step{Kind: kind, ID: id})
}

func (p *trio) settled(id uint64, err error) {
	p.Settled(id, err, 0)
	p.run()
}

func writesNew(keys ...string) *wire.Txn { return writesOf([]byte("new"), keys...) }

func checksOld(key string) *wire.Txn {
	return &wire.Txn{Checks: []wire.Check{{Key: []byte(key), If: wire.IfValue, Have: []byte("old")}}}
}

func (p *trio) want(r *Request, err error) {
	p.t.Helper()
	if !p.done[r] || !errors.Is(r.Err, err) {
		p.t.Fatalf("done: %v, with the error %v; want %v", p.done[r], r.Err, err)
	}
}

func (p *trio) wantWaiting(r *Request) {
	p.t.Helper()
	if p.done[r] {
		p.t.Fatalf("the request has not waited; its error is %v", r.Err)
	}
}

func (p *trio) wantValue(r *Request, value string) {
	p.t.Helper()
	if p.want(r, nil); string(r.Outcome.Value) != value {
		p.t.Fatalf("the value is %q, want %q", r.Outcome.Value, value)
	}
}

func (p *trio) wantIdle() {
	p.t.Helper()
	if rec := p.records[0][string(CommitKey(0))]; p.IsBusy() || rec.Exists() {
		content, _ := DecodeCommit(rec.Value)
		p.t.Fatalf("busy: %v, with the commit record %+v", p.IsBusy(), content)
	}
}

func acceptsOf(key string) func(*Message) bool {
	return func(m *Message) bool { return m.Kind == Accept && string(m.Key) == key }
}

func TestReadsWaitForAnIntentThatWritesTheirKey(t *testing.T) {
	p := newTrio(t)
	txn := checksOld("b")
	txn.Writes = writesNew("a").Writes
	p.want(p.prepare(1, txn), nil)
	p.wantValue(p.get("b"), "old")
	single := p.get("a")
	p.wantWaiting(single)
	p.want(p.step(wire.Commit, 1), nil)
	p.wantValue(single, "new")
}

// This is how a snapshot reads, and reads again, the keys that are not settled.
func TestReadOnlyTransactionWaitsForAnIntent(t *testing.T) {
	p := newTrio(t)
	p.want(p.prepare(1, writesNew("b")), nil)
	both := p.transact(&wire.Txn{Reads: keyNames[:]}, nil)
	p.wantWaiting(both)
	p.want(p.step(wire.Commit, 1), nil)
	if p.want(both, nil); string(both.Txn.Result.Reads[1].Value) != "new" {
		t.Errorf("it has read %+v", both.Txn.Result.Reads)
	}
}

func TestWritesWaitForAnyIntent(t *testing.T) {
	for _, txn := range []*wire.Txn{writesNew("a"), checksOld("a")} {
		p := newTrio(t)
		p.want(p.prepare(1, txn), nil)
		single := p.put("a", "single")
		p.tick()
		p.wantWaiting(single)
		several := p.transact(writesOf([]byte("several"), "a", "b"), nil)
		p.wantWaiting(several)
		p.want(p.step(wire.Commit, 1), nil)
		p.want(single, nil)
		p.want(several, nil)
		p.wantValue(p.get("a"), "several")
	}
}

func TestOnlyAnOlderTransactionWaitsForAnIntent(t *testing.T) {
	p := newTrio(t)
	p.want(p.prepare(5, writesNew("a")), nil)
	p.want(p.prepare(6, writesNew("a")), wire.ErrLocked)
	p.open(7)
	p.want(p.decide(7), wire.ErrLocked)
	older := p.prepare(4, writesNew("a"))
	lockless := p.transact(writesNew("a"), &wire.Step{Kind: wire.Prepare, ID: 8, Age: 8, MayWait: true})
	p.wantWaiting(older)
	p.want(p.step(wire.Abort, 5), nil)
	p.want(older, nil)
	p.wantWaiting(lockless)
	p.want(p.step(wire.Abort, 4), nil)
	p.want(lockless, nil)
}

func TestIntentOutlastsEverySettleWithoutAnOutcome(t *testing.T) {
	p := newTrio(t)
	p.want(p.prepare(1, writesNew("a")), nil)
	read := p.get("a")
	for _, err := range []error{wire.ErrLocked, &wire.UnavailableError{Need: 2}, wire.ErrInDoubt, nil} {
		p.wantWaiting(read)
		p.Doubts = nil
		if p.tick(); len(p.Doubts) != 1 || p.Doubts[0].ID != 1 || p.Doubts[0].Home != 1 {
			t.Fatalf("the leader asks about %v", p.Doubts)
		}
		p.settled(1, err)
	}
	p.wantValue(read, "new")
}

func TestEndedIntentsAndMarksLeaveTheCommitRecord(t *testing.T) {
	p := newTrio(t)
	p.want(p.prepare(1, writesNew("a")), nil)
	p.want(p.step(wire.Abort, 1), nil)
	p.tick()
	p.wantIdle()

	p.open(2)
	p.want(p.decide(2), nil)
	p.tick()
	p.Forget(2)
	p.tick()
	p.wantIdle()
}

func TestSettleReportsTheStateOfTheDecision(t *testing.T) {
	p := newTrio(t)
	p.want(p.step(wire.Settle, 1), wire.ErrAborted)
	p.open(1)
	p.want(p.step(wire.Settle, 1), wire.ErrLocked)
	p.loses = acceptsOf(string(CommitKey(0)))
	decide := p.decide(1)
	p.want(p.step(wire.Settle, 1), wire.ErrLocked)
	p.loses = nil
	p.tick()
	p.want(decide, nil)
	p.want(p.step(wire.Settle, 1), nil)

	p.elect()
	p.want(p.step(wire.Settle, 1), nil)
	if len(p.Committed) != 1 {
		t.Errorf("the new leader finishes %v", p.Committed)
	}
}

// Another leader may have told a participant that the transaction is aborted.
func TestDecisionEndsWithItsRound(t *testing.T) {
	p := newTrio(t)
	p.open(1)
	first := p.Leader
	p.elect()
	p.want(p.step(wire.Settle, 1), wire.ErrAborted)

	round := p.Round
	p.Leader = first
	p.Begin(round)
	p.want(p.decide(1), ErrOtherRound)
	p.wantValue(p.get("a"), "old")
}

func TestDeposedLeaderSettlesNothing(t *testing.T) {
	p := newTrio(t)
	deposed := p.Leader
	p.elect()
	p.get("a")
	p.open(1)
	p.want(p.decide(1), nil)

	p.Leader = deposed
	p.wantWaiting(p.step(wire.Settle, 1))
}

// The home would forget its mark, although the intent is still waiting for it.
func TestDeposedLeaderCompletesNoCommit(t *testing.T) {
	p := newTrio(t)
	deposed := p.Leader
	p.elect()
	p.want(p.prepare(1, writesNew("a")), nil)
	p.Leader = deposed
	p.wantWaiting(p.step(wire.Commit, 1))
}

func TestMarkOfAFailedRecordIsInDoubtUntilTheNextOne(t *testing.T) {
	for _, isReplaced := range []bool{false, true} {
		p := newTrio(t)
		p.open(1)
		p.full = 0b110
		p.want(p.decide(1), wire.ErrInDoubt)
		p.Abandon(1)
		p.want(p.step(wire.Settle, 1), wire.ErrLocked)

		p.full = 0
		var outcome error
		if isReplaced {
			outcome = wire.ErrAborted
			p.tick()
			p.want(p.step(wire.Settle, 1), outcome)
		}
		p.elect()
		p.want(p.step(wire.Settle, 1), outcome)
	}
}

// Afterwards the home forgets its mark, so no later leader may find the intent.
func TestCommitWaitsForARecordWithoutTheIntent(t *testing.T) {
	p := newTrio(t)
	p.want(p.prepare(1, writesNew("a")), nil)
	p.loses = acceptsOf("a")
	commit := p.step(wire.Commit, 1)
	p.wantWaiting(commit)
	p.loses = nil
	p.Resend()
	p.loses = acceptsOf(string(CommitKey(0)))
	p.tick()
	p.wantWaiting(commit)
	p.loses = nil
	p.tick()
	p.want(commit, nil)

	p.elect()
	p.wantValue(p.get("a"), "new")
}

// A new leader would apply the older entry again, and then need the mark to apply the intent.
func TestMarkOutlivesAnOlderEntryOfTheSameKey(t *testing.T) {
	for _, isCleared := range []bool{false, true} {
		p := newTrio(t)
		p.loses = acceptsOf("a")
		p.want(p.transact(writesOf([]byte("older"), "a", "b"), nil), nil)
		p.want(p.prepare(1, writesNew("a")), nil)
		if c, _ := DecodeCommit(p.records[0][string(CommitKey(0))].Value); len(c.Writes()) != 2 {
			t.Fatalf("the commit record is %+v", c)
		}

		p.loses = nil
		commit := p.step(wire.Commit, 1)
		if isCleared {
			p.tick()
			p.want(commit, nil)
		}
		var outcome error
		if p.done[commit] {
			outcome = wire.ErrAborted
		}
		p.elect()
		read := p.get("a")
		p.settled(1, outcome)
		p.wantValue(read, "new")
	}
}

// The first leader leaves a put on one acceptor. The second does not find it, and checks the key.
func TestKeyOfARecoveredIntentIsNotLearned(t *testing.T) {
	p := newTrio(t)
	p.get("a")
	p.unreachable = 0b110
	p.wantWaiting(p.put("a", "stranded"))
	p.unreachable = 0b001
	p.elect()
	p.want(p.prepare(1, checksOld("a")), nil)

	p.unreachable = 0b100
	p.elect()
	read := p.get("a")
	p.tick()
	p.wantWaiting(read)
	p.settled(1, nil)
	p.wantValue(read, "stranded")
}

// The write of the intent has a version below the floor, but would be applied above it.
func TestFlushWaitsForIntents(t *testing.T) {
	p := newTrio(t)
	p.want(p.prepare(1, writesNew("a")), nil)
	scope := floor.Scope{Prefix: "a", IsFlush: true}
	flush := p.request("a", &Request{Removal: &floor.Removal{Floor: floor.Floor{Scope: scope}}})
	p.tick()
	p.wantWaiting(flush)
	if len(p.Doubts) != 1 {
		t.Errorf("the leader asks about %v", p.Doubts)
	}

	p.want(p.prepare(2, writesNew("b")), wire.ErrLocked)
	p.want(p.step(wire.Commit, 1), nil)
	p.want(flush, nil)
}

// Each key is locked again as soon as it is free, so they are never free at the same time.
func TestTransactionIsNotStarvedByIntentsOnItsKeysInTurn(t *testing.T) {
	for _, txn := range []*wire.Txn{writesNew("a", "b"), {Reads: keyNames[:]}} {
		p := newTrio(t)
		prepare := func(id uint64) *Request {
			return p.transact(writesNew(string(keyNames[id%2])),
				&wire.Step{Kind: wire.Prepare, ID: id, Age: id, MayWait: true})
		}
		prepares := []*Request{prepare(0), prepare(1)}
		both := p.transact(txn, nil)
		for id := range uint64(10) {
			prepares = append(prepares, prepare(id+2))
			if oldest := slices.IndexFunc(prepares, func(r *Request) bool { return p.done[r] }); oldest >= 0 {
				p.step(wire.Commit, prepares[oldest].Txn.Step.ID)
				prepares = slices.Delete(prepares, oldest, oldest+1)
			}
		}
		if p.want(both, nil); len(prepares) > 2 {
			t.Errorf("%d Prepares remain", len(prepares))
		}
	}
}

// The request arrives under the key Home, for which nobody has checked the client's permissions.
func TestTransactionOnOneKeyLeavesItsHomeKeyAlone(t *testing.T) {
	p := newTrio(t)
	txn := writesNew("b")
	txn.Home = []byte("a")
	p.want(p.transact(txn, nil), nil)
	p.wantValue(p.get("a"), "old")
	p.wantValue(p.get("b"), "new")
}

// Every commit record repeats the marks, which remain while one of their participants is down.
func TestMarksOfAPartitionAreLimited(t *testing.T) {
	p := newTrio(t)
	mark := Mark{Parts: make([]ring.Partition, 1000)}
	for i := range mark.Parts {
		mark.Parts[i] = ring.Partitions - 1
	}
	for mark.ID = 1; p.Open(mark) == nil; mark.ID++ {
		p.want(p.decide(mark.ID), nil)
		if size := len(p.records[0][string(CommitKey(0))].Value); size > maxMarkBytes+entryOverhead {
			t.Fatalf("the commit record has %d bytes", size)
		}
	}
	if err := p.Open(mark); !errors.Is(err, wire.ErrOverloaded) {
		t.Errorf("beyond the limit: %v", err)
	}
	p.want(p.transact(writesNew("a", "b"), nil), nil)
	p.Forget(1)
	if err := p.Open(mark); err != nil {
		t.Errorf("after a mark was forgotten: %v", err)
	}
}
