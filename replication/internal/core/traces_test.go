package core_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Each test tells the story of one file in testdata/traces. It also checks what each paragraph
// claims, so that regenerating a trace cannot leave its narration behind.

func TestTraceQuorumPut(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 3}, "cart")
	n1, n2, _ := tr.owners("cart")
	tr.begin("A quorum put", background...)

	tr.say(`The key has N = 3 owners, and a put waits for W = 2 of them. The coordinator n1 gives the value a
		dot, n1:1, and sends the object to the others without waiting for its own sync. It responds when two disks
		have the value. The put has no causal context, so it must replace all earlier values, and "compare" asks the
		replicas to report any that n1 lacks.`)
	context := tr.put(n1, "cart", "apple", nil)
	tr.wantOrder("n1 n3 write compare", "n1 disk synced", "n2 disk synced", "n2 n1 write-ack", "n1 client ok",
		"n3 n1 write-ack")

	tr.say(`Any owner can coordinate. This put has the context of the first one, which says what it replaces, so the
		replicas need not compare. The new clock covers n1:1, and every replica therefore discards "apple".`)
	tr.put(n2, "cart", "pear", context)
	tr.wantNone("* * write compare")
	tr.want(tr.count(`* disk synced cart = "pear"@n2:1 {n1:1 n2:1}`) == 3, "all replicas have only the new value")
	tr.end("quorum-put.txt")
}

func TestTraceReadRepair(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 3}, "cart")
	n1, _, n3 := tr.owners("cart")
	context := tr.put(n1, "cart", "apple", nil)
	tr.begin("A quorum get with a read repair", background...)

	tr.say(`All three owners have cart = "apple", and a get waits for R = 2 of them. The coordinator asks one
		other owner for the stamp of the key's Merkle leaf. That equals its own, so it reads only its own object.`)
	tr.get(n1, "cart", "apple")
	tr.want(tr.count("* * read") == 0 && tr.count("n1 * stamps") == 1, "n1 asks for one stamp")

	tr.say(`A put succeeds, although the network loses its message to n3.`)
	tr.cut(n1, n3)
	tr.put(n1, "cart", "pear", context)
	tr.Net.Heal()
	tr.wantOrder("n1 n3 write LOST", "n1 client ok")

	tr.say(`The next get goes to n3. The stamps differ, and so does the digest of the key. n3 therefore fetches the
		object and merges the two. It writes the result to the stale replica, here itself, before it responds.
		Two owners then have what the client has seen, so no later quorum get can return "apple".`)
	tr.get(n3, "cart", "pear")
	tr.wantOrder("* n3 read-ack digest", `* n3 read-ack "pear"`, `n3 disk synced "pear"`, "n3 client ok")
	tr.end("read-repair.txt")
}

func TestTraceSiblings(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 3}, "cart")
	n1, n2, n3 := tr.owners("cart")
	context := tr.put(n1, "cart", "tea", nil)
	tr.begin("Concurrent writes become siblings", background...)

	tr.say(`Two clients have read cart = "tea" with the context {n1:1}. The first one adds jam.`)
	tr.put(n1, "cart", "tea, jam", context)
	tr.wantOrder("client n1 put context {n1:1}")

	tr.say(`The second one adds milk. Its context does not cover n1:2, so it has not seen that write and may not
		replace it. Both values remain, as siblings.`)
	tr.put(n2, "cart", "tea, milk", context)
	tr.want(tr.count(`* disk synced "tea, jam"@n1:2 "tea, milk"@n2:1`) == 3, "all replicas have both values")

	tr.say(`A get returns both, with a context that covers both dots.`)
	context = tr.get(n3, "cart", "tea, jam", "tea, milk")
	tr.wantOrder("n3 client ok context {n1:2 n2:1}")

	tr.say(`The client merges them. A put with that context replaces both.`)
	tr.put(n3, "cart", "tea, jam, milk", context)
	tr.want(tr.count(`* disk synced cart = "tea, jam, milk"@n3:1 {`) == 3, "all replicas have only the new value")
	tr.end("siblings.txt")
}

func TestTraceHintedHandoff(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 4}, "cart")
	n1, _, n3 := tr.owners("cart")
	n4 := tr.Nodes[3]
	n3.Crash()
	tr.RunFor(time.Second)
	tr.begin("A hint and its delivery", append(slices.Clip(background),
		topic{name: "the reports that nodes exchange when they connect", kinds: []env.Kind{env.MsgReport}})...)

	tr.say(`The owners of the key are n1, n2 and n3, but n3 has crashed. The coordinator sends that copy to n4, a
		fallback replica, which stores it in one batch with a hint. The hint names only the key, so a key that is
		written many times during an outage is delivered once.`)
	context := tr.put(n1, "cart", "apple", nil)
	tr.put(n1, "cart", "pear", context)
	tr.wantOrder("n1 n4 write in place of n3", "n4 disk synced hint that n3 lacks cart")

	tr.say(`n3 restarts. n4 sends it the current object. Once n3 has acknowledged that, n4 removes the hint and its
		own copy. That needs no sync, because a second delivery would do no harm.`)
	n3.Start()
	tr.await("n4 disk * remove hint")
	tr.settle()
	tr.wantOrder(`n4 n3 write "pear"`, "n3 disk synced", "n3 n4 write-ack", "n4 disk unsynced remove hint")
	tr.want(tr.count("* * write") == 1 && n3.Has("cart") && !n4.Has("cart"), "one message moves the key to n3")
	tr.end("hinted-handoff.txt")
}

func TestTraceMerkleExchange(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 2, Off: env.Switches{Hints: true}}, "{cart}")
	n1, n2 := tr.Nodes[0], tr.Nodes[1]
	tr.put(n1, "{cart}jam", "1", nil)
	tr.put(n1, "{cart}milk", "1", nil)
	context := tr.put(n1, "{cart}tea", "1", nil)
	tr.begin("A Merkle exchange", gossipTopic, probeTopic)

	tr.say(`Two nodes own all partitions, and one partition has three keys. About once per second, each node sends a
		peer a summary: one hash over the Merkle roots of all partitions that they share.`)
	tr.await("* * summary equal")

	tr.say(`A put with W = 1 does not reach n2. This cluster has hinted handoff switched off, and the key is not
		read, so only anti-entropy can repair it.`)
	tr.cut(n1, n2)
	tr.write(n1, wire.Op{Key: []byte("{cart}tea"), Value: []byte("2"), Context: context, Level: ring.One})
	tr.Net.Heal()
	tr.wantOrder("n1 n2 write LOST", "n1 client ok")

	tr.say(`The summaries differ, so the peer responds with its roots. The first time, a node does nothing about a
		root that differs, because a write may be in flight. The second time, it pulls the partition: it asks for
		the peer's leaves, and then for the objects in the leaves that differ, except those that it has. A round
		repairs only the node that has started it, and a hash does not tell which node is behind.`)
	tr.await(`n2 disk synced {cart}tea = "2"`)
	tr.wantOrder("n1 n2 roots", "n1 n2 roots", "n2 n1 pull the leaves", "n1 n2 pulled leaf",
		"n2 n1 pull the objects in leaves", `n1 n2 pulled {cart}tea = "2"`)
	tr.wantNone("* * pulled jam")
	tr.wantNone("* * pulled milk")

	tr.say(`Only one of the three keys was sent, and the next round finds equal summaries.`)
	tr.await("* * summary equal")
	tr.wantNone("* * roots")
	tr.end("merkle-exchange.txt")
}

func TestTraceTombstone(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 3}, "cart")
	n1, n2, n3 := tr.owners("cart")
	context := tr.put(n1, "cart", "apple", nil)
	tr.begin("A delete and its tombstone", background...)

	tr.say(`A delete is a put of a tombstone. If the replicas just removed the key, one that had missed the delete
		would bring the value back.`)
	tr.write(n1, wire.Op{Key: []byte("cart"), Tombstone: true, Context: context})
	tr.want(tr.count("* disk synced tombstone") == 3, "all replicas store a tombstone")

	tr.say(`In the background, the first owner checks that every owner has exactly this tombstone. It purges nothing
		yet, because an older value may still be in flight.`)
	tr.await("n3 n1 collected")
	tr.settle()
	checkedAt := tr.Net.Now()
	tr.wantNone("* * purge")

	tr.say(`After a grace period, it checks again. Nothing has changed, so all owners purge the key.`)
	tr.await("n3 disk * remove cart")
	tr.wantOrder("n1 n2 collect", "n2 n1 collected", "n3 n1 collected", "n1 n2 purge")
	tr.want(tr.Net.Now()-checkedAt > n1.Core.Env.Config.CollectGrace-time.Second, "a grace period has passed")
	tr.want(!n1.Has("cart") && !n2.Has("cart") && !n3.Has("cart"), "no owner has the key")
	tr.end("tombstone.txt")
}

func TestTraceGossip(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 3}, "")
	n1, n2, n3 := tr.Nodes[0], tr.Nodes[1], tr.Nodes[2]
	verdicts := map[*sim.Node]gossip.Verdict{}
	tr.BeforeStep = func() {}
	tr.AfterStep = func() {
		for _, n := range []*sim.Node{n1, n2} {
			if v := n.Core.Env.Members.Verdict(n3.ID); v != verdicts[n] {
				verdicts[n] = v
				tr.isMuted = false
				tr.note(n, "decides", fmt.Sprint("n3 is ", v))
			}
		}
	}
	tr.begin("Gossip's verdict on a dead node", probeTopic, antiEntropyTopic)

	tr.say(`About once per second, a node increments its heartbeat, and exchanges its table of heartbeats with two
		peers. Both sides keep the higher number in each row.`)
	tr.until("every node gossips", func() bool {
		return tr.count("* n1 reply") >= 2 && tr.count("* n2 reply") >= 2 && tr.count("* n3 reply") >= 2
	})

	tr.say(`n3 crashes, and its heartbeat stops.`)
	n3.Crash()
	tr.until("both nodes gossip", func() bool { return tr.count("* n1 reply") > 0 && tr.count("* n2 reply") > 0 })
	tr.wantNone("* * decides")

	tr.say(`About eight seconds of such rounds are left out. The longer n3 is silent, compared with the usual interval
		of its heartbeats, the higher is its suspicion level, phi. Above a threshold, a node suspects n3 and gossips
		that. One suspicion could be due to a broken link, so n3 is down only for a node whose own phi is above the
		threshold, and that has heard the same from another.`)
	tr.isMuted = true // until the first verdict
	mutedAt := tr.Net.Now()
	tr.until("n3 is down", func() bool { return verdicts[n1] == gossip.Down && verdicts[n2] == gossip.Down })
	tr.wantOrder("* * decides suspect", "* * gossip suspect", "* * decides down")
	skipped := tr.Net.Now() - mutedAt
	tr.want(skipped > 7*time.Second && skipped < 10*time.Second, "%v are about eight seconds", skipped)
	tr.settle()

	tr.say(`The verdict changes no ownership: n3 remains a member, and its peers keep gossiping to it, so that they
		notice its return.`)
	tr.await("* n3 gossip LOST")
	_, isMember := n1.Core.Env.Place.Member(n3.ID)
	tr.want(isMember && !n1.Core.Env.Place.IsMoving(), "n3 keeps its partitions")
	tr.end("gossip.txt")
}

func TestTraceCompareAndSet(t *testing.T) {
	const key = "atomic/seat"
	tr := newTracer(t, sim.Setup{Nodes: 3, CAS: true}, key)
	n1, _, _ := tr.owners(key)
	tr.begin("A compare-and-set", background...)

	tr.say(`The partition of this linearizable key has no leader yet. n1 has a majority promise it a round, a Paxos
		ballot that covers all keys of the partition. It learns the key's record from a majority, checks the
		condition, and proposes the new record. With "compare", it also finds out whether its own store is complete,
		so that it can learn further keys locally.`)
	first := tr.putIf(n1, key, "Ann", 0)
	tr.wantOrder("n1 n2 promise", "n2 disk synced promised", "n2 n1 promised", "n1 n2 compare", "n1 n2 learn",
		"n2 n1 learned", "n1 n2 accept", "n2 disk synced", "n2 n1 accepted", "n1 client ok", "n3 n1 accepted")

	tr.say(`No other node proposes in this round, so n1 knows the record. The next write takes one round trip.`)
	tr.want(tr.putIf(n1, key, "Bob", first) > first, "the second write succeeds")
	tr.want(tr.count("n1 n2 *") == 1 && tr.count("n1 n2 accept") == 1, "n1 sends only an accept")

	tr.say(`A write with an outdated version fails, and stores nothing. Its response reveals the current value, so
		n1 first confirms that a majority has promised no later round.`)
	tr.want(tr.putIf(n1, key, "Eve", first) == 0, "the third write fails")
	tr.wantOrder("* n1 confirmed", "n1 client refused")
	tr.wantNone("* disk *")

	tr.say(`A read needs no leader if a majority has the same stamp for the key.`)
	tr.get(n1, key, "Bob")
	tr.wantOrder("* n1 stamped", "n1 client ok")
	tr.end("compare-and-set.txt")
}

func TestTraceLeaderChange(t *testing.T) {
	const key = "atomic/seat"
	tr := newTracer(t, sim.Setup{Nodes: 3, CAS: true}, key)
	n1, n2, n3 := tr.owners(key)
	version := tr.putIf(n2, key, "Ann", 0)
	tr.begin("A change of leader", background...)

	tr.say(`n1 leads the partition, and has written "Ann". Then the network cuts it off. n2 forwards a put, gets no
		response, and takes over with a later round. Any majority has the last chosen record, so n2 learns "Ann". n1
		may have proposed the put to a minority, so n2 first has "Ann" chosen again. The put's ticket is valid only in
		n1's round, so that attempt can no longer take effect, and n2 can safely repeat it.`)
	tr.cut(n1, n2, n3)
	tr.want(tr.putIf(n2, key, "Bob", version) > version, "the write succeeds")
	tr.wantOrder("n2 n1 forward ticket 2.", "n2 n1 promise LOST", "n2 n3 promise", "n3 n2 promised",
		`n3 n2 learned "Ann"`, "n2 n3 accept proposed again", `n2 n3 accept "Bob"`, "n2 client ok")

	tr.say(`The network heals. n1 still has "Ann" and believes that it leads, but it cannot confirm its round. It
		asks again in the long form, whose refusal names the leader, and forwards the get. n2 finds that n1 has
		missed the new round, and obtains its promise too.`)
	tr.Net.Heal()
	tr.get(n1, key, "Bob")
	tr.wantOrder("n1 * confirm", "* n1 refused", "n1 * confirm long form", "* n1 refused to n2", "n1 n2 forward",
		"n1 client ok", "n1 n2 promised")
	tr.end("leader-change.txt")
}

func TestTraceTwoPhaseCommit(t *testing.T) {
	tr := newTracer(t, sim.Setup{Nodes: 3, CAS: true}, "")
	n1, n2, n3 := tr.Nodes[0], tr.Nodes[1], tr.Nodes[2]
	a, b := tr.KeyLedBy(n1), tr.KeyLedBy(n2)
	transact := func(value string) {
		_, err := tr.call(n1, fixture.CommitWrites(value, a, b))
		tr.want(err == nil, "the transaction commits: %v", err)
	}
	transact("0")
	tr.RunFor(time.Second)
	tr.begin("A transaction across partitions", background...)

	tr.say(`n1 leads the partition of the first key, the home, and so coordinates. n2 leads the other one. It stores
		its write as an intent in its commit record, which locks the key. n1 then stores its own write and a mark in
		the commit record of the home. That commits the transaction, after two syncs. The rest does not delay the
		client: both leaders apply their writes to the keys, and n2 replaces the record that has the intent.`)
	transact("1")
	tr.wantOrder("n1 n2 forward Prepare", "n2 * accept intent", "n2 n1 forwarded ok", "n1 * accept mark",
		"n1 client ok", "n1 n2 forward Commit", "n2 * accept "+b, "n2 * accept empty", "n2 n1 forwarded ok")

	tr.say(`Once n2 has responded to the Commit, the mark is no longer needed. The next commit record of the home
		omits it. This partition is idle, so n1 writes an empty one.`)
	tr.until("the record is empty", func() bool { return tr.count("* disk synced empty") == 3 })
	tr.settle()

	tr.say(`The next transaction is left out up to its response. Then n1 crashes, before its Commit has arrived. A get
		of the locked key waits at n2, which sends a Settle to the home. Another owner takes that over and finds the
		mark, so n2 applies its intent.`)
	tr.isMuted = true
	tr.Loses = func(from, _ *sim.Node, message []byte) bool {
		m := must(env.DecodeMessage(message))
		return from == n1 && sim.StepOf(&m) != nil && sim.StepOf(&m).Kind == wire.Commit
	}
	transact("2")
	n1.Crash()
	tr.isMuted = false
	tr.get(n3, b, "2")
	tr.wantOrder("n3 n2 forward get", "* * promise", "* * learned mark", "n2 n3 accept "+b, "n3 client ok")
	tr.end("two-phase-commit.txt")
}

// newJoinTracer returns three nodes that store the key "cart", and a fourth one that is not a member.
func newJoinTracer(t *testing.T) (tr *tracer, n4 *sim.Node) {
	tr = newTracer(t, sim.Setup{Nodes: 3, Moves: true}, "cart")
	n1, _, _ := tr.owners("cart")
	tr.put(n1, "cart", "apple", nil)

	// The voters compete during the bootstrap. Without a later change, a ballot that is left over
	// from that would refuse the first proposal of the story.
	for _, change := range []ring.Change{{Do: ring.Pause}, {Do: ring.Resume}} {
		err := tr.ChangeMembers(n1, change)
		tr.want(err == nil, "the topology changes: %v", err)
	}
	tr.RunFor(time.Second)

	n4 = tr.AddSpare("n4")
	tr.watchDisk(n4)
	return tr, n4
}

func TestTraceJoin(t *testing.T) {
	tr, n4 := newJoinTracer(t)
	n1 := tr.Nodes[0]
	tr.begin("A node joins", background...)

	tr.say(`The topology lists the members and the owners of each partition. It is the value of a Paxos register
		without a leader, whose voters are n1, n2 and n3. The request of a new node, n4, has reached n1. n1 picks a
		ballot, and the voters promise it and return the current topology. n1 adds n4 to that, and proposes the
		result. This is a compare-and-set: after a concurrent proposal with a later ballot, the voters would refuse.`)
	n1.Do(func(c *sim.Core) {
		c.Topology.Manager.ChangeMembers(n4.Joining(), c.Env.Now.Since+time.Second,
			func(_, _ *ring.Topology, err error) { tr.want(err == nil, "n4 is admitted: %v", err) })
	})
	tr.await("n3 n1 accepted")
	tr.wantOrder("n1 n2 prepare", "n2 disk synced promised", "n2 n1 promised has accepted",
		"n1 n2 accept n4 is joining", "n2 disk synced accepted", "n2 n1 accepted")

	tr.say(`A majority has accepted the topology, so it is chosen, and n1 announces it. Each member stores it, and
		reports that to n1, which coordinates the rebalancing. Any message from a node with a newer topology
		prompts a request for it, even the announcement, so each member gets it twice.`)
	tr.await("n3 n1 report")
	tr.settle()
	tr.wantOrder("n1 n3 topology n4 is joining", "n3 n1 topology request", "n1 n3 topology n4 is joining",
		"n3 disk synced topology", "n3 n1 report")

	tr.say(`n4 gets the topology in the response to its request, and connects to the members. It owns nothing until
		n1 has seen it alive. partition-move.txt continues from here.`)
	n4.Joined(n1.Core.Env.Known)
	tr.until("n4 has connected", func() bool { return tr.count("* n4 report") == 3 })
	tr.want(len(n4.Core.Env.Place.Owned(n4.ID)) == 0, "n4 owns nothing")
	tr.end("join.txt")
}

func TestTracePartitionMove(t *testing.T) {
	tr, n4 := newJoinTracer(t)
	n1, _, n3 := tr.owners("cart")
	err := tr.Join(n4, n1)
	tr.want(err == nil, "n4 is admitted: %v", err)

	ownership := func() *ring.Ownership { return &n1.Core.Env.Topology.Parts[tr.part] }
	reach := func(phase ring.Phase) {
		tr.until("the move advances", func() bool { return ownership().Phase == phase })
	}
	commits := func() { tr.note(n1, "commits", tr.topology(n1.Core.Env.Known)) }

	reach(ring.Planned)
	tr.begin("A partition moves to a new node", append(slices.Clip(background),
		topic{name: "the compare-and-set and the announcement of each topology (see join.txt)",
			kinds: []env.Kind{env.MsgRegister, env.MsgTopology}, keys: [][]byte{replica.VoteKey, replica.TopologyKey}},
		topic{name: "other partitions, and the promises for linearizable keys",
			keys: [][]byte{replica.PromiseKey(tr.part)}})...)

	tr.say(`n4 has joined, and n1 plans that it takes the place of n3 in this partition. Each step of the move is a
		new topology, which n1 commits when the members' reports allow it.`)
	commits()
	reach(ring.Copying)

	tr.say(`Copying: writes go to the old and the new owners, and reads to the old ones. n4 streams from a majority
		of the old owners, which includes a replica of every write to a strict quorum.`)
	commits()
	reach(ring.Switching)
	tr.wantOrder("n4 n3 pull", `n3 n4 pulled "apple"`, `n4 disk synced "apple"`, "n4 n1 report streamed from n3")
	tr.want(tr.count("* n4 pulled") == 2, "n4 streams from two owners")

	tr.say(`Switching: reads go to the new owners. Writes still go to both, for the members that lag.`)
	commits()
	reach(ring.Rest)
	tr.want(tr.count("* n1 report stored") == 3, "all members report")

	tr.say(`The move has ended, but a late write may have reached only n3. The owners stream from it once more, as
		soon as it has stored this topology, and find equal Merkle roots. n3 deletes its replica when a majority of
		them has reported that.`)
	commits()
	tr.until("n3 has left the partition", func() bool { return len(ownership().Left) == 0 })
	tr.wantOrder("n3 * pulled no objects", "* n3 report streamed from n3", "* n3 report streamed from n3",
		"n3 disk synced remove cart", "n3 n1 report deleted")
	commits()
	tr.want(n4.Has("cart") && !n3.Has("cart"), "the key has moved")
	tr.end("partition-move.txt")
}
