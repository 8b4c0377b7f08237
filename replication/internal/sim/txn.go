package sim

import (
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The bank workload tests transactions with transfers between accounts. Each hash tag is a separate
// bank, except that with Setup.TwoPhase the keys of a bank have several tags. The note is a key
// that is not an account, and so can be written without a check.
//
// A tag has bankAccounts accounts and one note. The balances start at 0, and must always add up to
// 0. A value is "BALANCE SERIAL", so no value is written twice, and it ends in " ttl" if it has a
// TTL. An account with the balance 0 may be absent, so only such accounts are deleted or expire.
const (
	bankAccounts = 4
	bankNote     = bankAccounts
	bankKeys     = bankAccounts + 1
)

// bankState holds the values of a tag's keys. "" means that the key is absent.
type bankState [bankKeys]string

func balanceOf(value string) int {
	text, _, _ := strings.Cut(value, " ")
	n, _ := strconv.Atoi(text)
	return n
}

func (s *bankState) total() (sum int) {
	for _, value := range s[:bankAccounts] {
		sum += balanceOf(value)
	}
	return sum
}

// bankTag is the history of the keys of one hash tag. txn_check.go checks that it is strictly
// serializable (T1), and that no transfer is visible in part (T2). T3 demands that, after the
// faults, every request ends, every commit record becomes empty, and every key is readable.
type bankTag struct {
	keys      [bankKeys][]byte
	last      [bankKeys]wire.KeyState // what a client has last seen; conditions are based on it
	history   []*bankOp
	values    map[[2]uint64]string // by key and version
	sightings [bankKeys][]sighting
}

// bank is the workload of TestTransactionSimulation.
type bank struct {
	sim      *Cluster
	tags     []*bankTag
	serial   int
	sentAt   map[string]time.Duration // of each value
	pending  int                      // requests without a response
	commands []*bankCommand
	backup   *backup
	lagging  *Node // loses half of its Paxos messages; nil if there is none
	paths    pathCounter
}

func newBank(s *Cluster) *bank {
	b := &bank{sim: s, sentAt: map[string]time.Duration{},
		paths: pathCounter{map[messageID]wire.Step{}, map[acceptID]int{}, map[uint64]bool{}}}
	for i := range s.Setup.Keys {
		tag := &bankTag{values: map[[2]uint64]string{}}
		for k := range tag.keys {
			tag.keys[k] = fmt.Appendf(nil, "atomic/{%d}%d", s.seed%100+uint64(i), k)
		}
		if s.Setup.TwoPhase {
			tag.spreadKeys(s.seed, i)
		}
		for _, key := range tag.keys {
			// The checks of convergence and of tombstones take their keys from this map.
			s.atomics.byKey[string(key)] = nil
			b.noteHome(key)
		}
		b.tags = append(b.tags, tag)
	}

	if s.seed%3 != 2 {
		s.Net.After(0, b.chooseLagging)
	}
	if s.seed%2 == 1 {
		b.backup = newBackup(s)
	}
	return b
}

// noteHome includes the commit record of the partition of key in the check of convergence.
func (b *bank) noteHome(key []byte) {
	b.sim.atomics.byKey[string(cas.CommitKey(ring.PartitionOf(key)))] = nil
}

// chooseLagging keeps changing the lagging node. Such a node has only some writes of a transaction,
// and a lagging leader leaves its records on a minority.
func (b *bank) chooseLagging() {
	b.lagging = nil
	if b.sim.Ending {
		return
	}
	if b.sim.Rand.IntN(3) > 0 {
		b.lagging = b.sim.AnyMember()
	}
	b.sim.Net.After(time.Duration(100+b.sim.Rand.IntN(500))*time.Millisecond, b.chooseLagging)
}

// loses reports whether a message to n is lost. b may be nil.
func (b *bank) loses(n *Node, message []byte) bool {
	if b == nil {
		return false
	}
	isLagging := n == b.lagging || (b.backup != nil && n == b.backup.lagging)
	isPaxos := env.Kind(message[0]) == env.MsgPaxos || env.Kind(message[0]) == env.MsgConfirm
	return isLagging && isPaxos && b.sim.Net.Rand.IntN(2) == 0
}

// bankRequest builds a request, and what it does if it succeeds. Its methods take a key as an index
// into bankTag.keys.
type bankRequest struct {
	client *client
	tag    *bankTag
	txn    wire.Txn
	keys   []int // of txn.Reads
	writes []int // of txn.Writes
	intent bankEffect
}

// read adds a key to those whose state the response returns.
func (r *bankRequest) read(key int) {
	r.txn.Reads = append(r.txn.Reads, r.tag.keys[key])
	r.keys = append(r.keys, key)
}

// check makes the request conditional on the last known state of a key.
func (r *bankRequest) check(key int) {
	last := r.tag.last[key]
	c := wire.Check{Key: r.tag.keys[key], If: wire.IfVersion, At: last.Version}
	switch k := r.client.rng.IntN(4); {
	case k == 0 && last.Revision != 0:
		c.If = wire.IfRevision
		c.At = last.Revision
	case k == 1 && last.Version == 0:
		c.If = wire.IfAbsent
		c.At = 0
	case k == 1:
		c.If = wire.IfValue
		c.At = 0
		c.Have = last.Value
	}

	r.txn.Checks = append(r.txn.Checks, c)
	r.intent.reads[key] = true
	r.intent.saw[key] = string(last.Value)
	r.read(key)
}

// write sets the balance of a key. If that is 0, it may delete the key or give it a TTL.
func (r *bankRequest) write(key, balance int) {
	b := r.client.sim.bank
	w := wire.TxnWrite{Key: r.tag.keys[key]}
	b.serial++
	w.Value = fmt.Appendf(nil, "%d %d", balance, b.serial)

	switch k := r.client.rng.IntN(4); {
	case balance != 0 || !r.intent.reads[key]:
		// Only an empty account may disappear, and only a key that the request has checked does.
	case k < 2:
		w.Delete = true
		w.Value = nil
	case k == 3 && b.sim.Setup.Caches:
		w.Value = append(w.Value, " ttl"...)
		w.TTL = cacheTTL
	case k == 2 && b.sim.Setup.Expires:
		w.Value = append(w.Value, " ttl"...)
		w.TTL = uint64(1 + r.client.rng.IntN(300))
	}

	r.txn.Writes = append(r.txn.Writes, w)
	r.writes = append(r.writes, key)
	r.intent.writes[key] = true
	r.intent.wrote[key] = string(w.Value)
	if !w.Delete {
		b.sentAt[string(w.Value)] = b.sim.Net.Now()
	}
}

// balance returns the balance that a client has last seen for a key. It may be outdated, so a write
// that is based on it needs a check.
func (r *bankRequest) balance(key int) int { return balanceOf(string(r.tag.last[key].Value)) }

func (r *bankRequest) transfer(from, to, amount int) {
	r.check(from)
	r.check(to)
	r.write(from, r.balance(from)-amount)
	r.write(to, r.balance(to)+amount)
}

// draw fills in a random request, and returns its name. The name of a request that must not be sent
// as a transaction begins with "plain".
func (r *bankRequest) draw() string {
	if r.client.sim.Setup.TwoPhase {
		defer r.drawHome()
		if name := r.drawTwoPhase(); name != "" {
			return name
		}
	}

	rng := r.client.rng
	accounts := rng.Perm(bankAccounts)
	anyKey := rng.IntN(bankKeys)
	switch k := rng.IntN(20); {
	case k < 8:
		from := accounts[0]
		to := accounts[1]
		amount := 1 + rng.IntN(3)
		if rng.IntN(2) == 0 {
			amount = r.balance(from) // empties the account
		}

		r.transfer(from, to, amount)
		if k == 0 {
			r.check(bankNote)
		} else if k == 1 {
			r.write(bankNote, 0)
		}
		r.txn.Hold = rng.IntN(20) == 0 // asks the leader to defer other writes to these keys
		return "transfers"

	case k < 10: // write skew is possible if the checked key is not locked
		keys := rng.Perm(bankKeys)
		r.check(keys[0])
		r.check(keys[1])
		r.write(keys[1], r.balance(keys[1]))
		return "writes that depend on another key"

	case k < 13:
		for key := range bankKeys {
			r.read(key)
		}
		return "audits"

	case k < 15:
		r.read(anyKey)
		return "plain reads"

	case k < 16:
		r.write(bankNote, 0)
		return "plain writes"
	}

	r.check(anyKey)
	r.write(anyKey, r.balance(anyKey))
	if rng.IntN(4) == 0 {
		return "transactions on one key"
	}
	return "plain writes"
}

// plain returns the equivalent of a transaction on one key.
func (r *bankRequest) plain() *wire.Op {
	if len(r.writes) == 0 {
		return &wire.Op{Kind: wire.KindRead, Key: r.txn.Reads[0]}
	}
	w := r.txn.Writes[0]
	op := &wire.Op{Kind: wire.KindChange, Key: w.Key, TTL: w.TTL, Make: wire.Change{Value: w.Value}}
	if w.Delete {
		op.Make.Do = wire.DoDelete
	}
	for _, c := range r.txn.Checks {
		op.Make.If = c.If
		op.Make.At = c.At
		op.Make.Have = c.Have
	}
	return op
}

// decode converts a response to the result of a transaction. failed is the index of the check that
// was not met, or -1.
func (r *bankRequest) decode(
	kind wire.Kind, response []byte,
) (result wire.TxnResult, failed int, err error) {
	if response == nil {
		return result, -1, wire.ErrInDoubt
	}

	body, err := wire.DecodeResponse(response)
	if e, ok := errors.AsType[*wire.CheckError](err); ok {
		return e.TxnResult, e.Index, nil
	}
	if e, ok := errors.AsType[*wire.ConditionError](err); ok {
		return wire.TxnResult{Reads: []wire.KeyState{{Value: e.Value, Version: e.Version}}}, 0, nil
	}
	if err != nil {
		return result, -1, err
	}

	switch kind {
	case wire.KindTransact:
		result, err = wire.DecodeTxnResult(body)
	case wire.KindChange:
		var o wire.Outcome
		o, err = wire.DecodeOutcome(body)
		result.Writes = []wire.KeyState{{Version: o.Version}}
	default:
		out, _ := r.client.sim.decodeAtomicResponse(&casInput{isRead: true}, response)
		result.Reads = []wire.KeyState{{Value: out.Value, Version: out.Version}}
	}

	if err != nil {
		r.client.sim.Failf("decoding a response: %v", err)
	}
	return result, -1, err
}

// observe checks that each version of a key has one value.
func (t *bankTag) observe(s *Cluster, key int, state wire.KeyState) {
	at := [2]uint64{uint64(key), state.Version}
	value := string(state.Value)
	if other, isKnown := t.values[at]; (isKnown && other != value) ||
		(state.Version == 0) != (value == "") {
		s.Failf("T1: version %d of %s has the values %q and %q",
			state.Version, t.keys[key], other, value)
	}
	if _, isKnown := t.values[at]; !isKnown {
		t.sightings[key] = append(t.sightings[key], sighting{state.Version, s.Net.Now()})
	}
	t.values[at] = value
	t.last[key] = state
}

// end fills in the outcome of o from a response.
func (r *bankRequest) end(o *bankOp, kind wire.Kind, response []byte) {
	s := r.client.sim
	s.bank.pending--
	result, failed, err := r.decode(kind, response)
	switch {
	case errors.Is(err, wire.ErrInDoubt):
		// o.end stays 0, which marks the outcome as unknown.
		s.Counters["requests in doubt"]++
		return
	case errors.Is(err, wire.ErrBadRequest) && !errors.Is(err, wire.ErrTxnUnsupported) &&
		!r.txn.Ends():
		// Only a request that sets an expiry time (Ends), or is unsupported, may be invalid.
		s.Failf("a valid request was refused: %v", err)
	}

	o.end = s.Net.Now()
	if err != nil {
		s.Counters["requests that failed"]++
		return
	}

	if failed < 0 {
		o.effect = r.intent
		s.Counters[o.name]++
	} else {
		s.Counters["conditions not met"]++
		key := r.keys[failed]
		// check adds each checked key to the reads, so failed is an index into both lists.
		omitsReads := len(result.Reads) == 0 && r.txn.AnyCheck
		if !omitsReads && r.txn.Checks[failed].If != wire.IfRevision &&
			string(result.Reads[failed].Value) == r.intent.saw[key] {
			s.Failf("T1: the check of %s failed, although the key is unchanged", r.tag.keys[key])
		}
		for i := 0; i < failed && !r.txn.AnyCheck; i++ {
			if string(result.Reads[i].Value) != r.intent.saw[r.keys[i]] {
				s.Failf("T1: the check of %s is not the first that failed", r.tag.keys[key])
			}
		}
	}

	for i, state := range result.Reads {
		key := r.keys[i]
		if o.effect.reads[key] && o.effect.saw[key] != string(state.Value) {
			s.Failf("T1: the check of %s passed, although the key has changed", r.tag.keys[key])
		}
		o.effect.reads[key] = true
		o.effect.saw[key] = string(state.Value)
		r.tag.observe(s, key, state)
	}

	for i, state := range result.Writes {
		state.Value = r.txn.Writes[i].Value
		r.tag.observe(s, r.writes[i], state)
	}
	if len(result.Reads) == bankKeys && o.effect.saw.total() != 0 {
		s.Failf("T2: a transaction read half of a transfer: %q", o.effect.saw)
	}
}

// bankRequest sends a random request for the keys of a random tag.
func (c *client) bankRequest(node *Node) {
	s := c.sim
	b := c.sim.bank
	if !node.Up { // the connection is refused
		s.Net.After(20*time.Millisecond, c.next)
		return
	}

	r := &bankRequest{client: c, tag: b.tags[c.rng.IntN(len(b.tags))]}
	if s.Setup.Snapshots {
		if c.rng.IntN(8) > 0 {
			c.snapshotOrRead(node, r.tag)
			return
		}
		r.tag = b.busyTag(c.rng)
	}
	switch c.rng.IntN(8) {
	case 0:
		c.scanTag(node, r.tag)
		return
	case 1:
		c.sendCommand(node, r.tag)
		return
	case 2:
		if s.Setup.TwoPhase && s.Setup.Caches && !s.Setup.Watches && c.rng.IntN(2) == 0 {
			c.flushNote(node, r.tag)
			return
		}
	}

	o := r.begin(r.draw())
	op := wire.NewTransact(&r.txn)
	if strings.HasPrefix(o.name, "plain") {
		op = r.plain()
	}
	c.call(node, op, func(_ uint64, response []byte) { r.end(o, op.Kind, response) })
}

// begin adds the request to the history of its tag.
func (r *bankRequest) begin(name string) *bankOp {
	s := r.client.sim
	o := &bankOp{name: name, begin: s.Net.Now(), intent: r.intent}
	r.tag.history = append(r.tag.history, o)
	s.bank.pending++
	return o
}

// audit reads all keys of a tag in one transaction, which it retries until the cluster of s
// responds.
func (t *bankTag) audit(s *Cluster) *bankOp {
	var err error
	for end := s.Net.Now() + 2*time.Minute; s.Net.Now() < end; s.RunFor(100 * time.Millisecond) {
		n := s.AnyMember()
		if !n.Up || n.Lost {
			continue
		}

		var body []byte
		if body, err = s.CallRaw(n, wire.NewTransact(&wire.Txn{Reads: t.keys[:]})); err != nil {
			// A leader with a wrong clock refuses to read an expired key, so correct all clocks.
			for _, n := range s.Nodes {
				if s.bank != nil {
					n.Clock = 0
					n.drift = 0
				}
			}
			continue
		}

		result, _ := wire.DecodeTxnResult(body)
		var state bankState
		for key, read := range result.Reads {
			state[key] = string(read.Value)
		}
		return finalRead(state)
	}
	s.Failf("T3: %s cannot be read after the faults have ended: %v", t.keys[0], err)
	return finalRead(bankState{})
}

// finish checks the histories after the replicas have converged, and then the backup.
func (b *bank) finish() {
	s := b.sim
	for end := s.Net.Now() + time.Minute; b.pending > 0 && s.Net.Now() < end; {
		s.RunFor(100 * time.Millisecond)
	}
	if b.pending > 0 {
		s.Failf("T3: %d requests have received no response", b.pending)
	}
	s.awaitFinished()
	for _, t := range b.tags {
		t.check(s, "the history", t.history, t.audit(s))
	}
	if b.backup != nil && s.Failure == "" {
		b.backup.check()
	}

	if s.seed%16 == 0 || (s.Setup.TwoPhase && s.seed%2 == 0) { // it takes many virtual seconds
		// A deposed leader may repeat a step that has timed out, and its peer remembers that too.
		s.RunFor(core.ServedFor + 2*(stepTimeout+Timeout))
		s.Checker.Idle()
	}
}

// stepTimeout is that of the Commits and the Settles in package linear.
const stepTimeout = 5 * time.Second
