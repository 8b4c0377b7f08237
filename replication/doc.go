// Package replication makes nodes of engines, and clusters of nodes.
//
// A [Node] serves one database to clients over a network. A [Cluster] is a node of many: keys are
// spread over them, each on several, writes go on while some are down, and the consistency of a
// request is what it asks for. A [Client] asks a node, a [ClusterClient] a cluster.
//
// # What a cluster promises
//
// A write that was acknowledged at W is durable on W nodes. It is lost only with all of them. It
// stays until a write that had seen it replaces it: writes that have not seen each other are both
// kept, or in a bucket that wants it so, the later one. With strict quorums and R + W > N a read
// returns the latest acknowledged write, while those of its W nodes that have lost their disk or
// are down are not all of them. After failures all replicas become equal by themselves.
// docs/cluster.md says what each level means and what a failure looks like.
//
// # The life of a put
//
//	ClusterClient.Put ─ an owner of the key ─ Core.startPut ─ Replica.update: dot, merge, write
//	                                            ├─ to the other owners ─ Replica.merge ─ ack
//	                                            ├─ to who stands in for one that is down
//	                                            └─ W acks: answer; late or none: a hint
//
// # Core and shell
//
// [Core] is the logic of a node as a state machine: [Core.Step] takes an [Event] (a request, a
// message, work done by the store, a connection, time) and returns [Effect]s (messages, work,
// answers). It starts no goroutine, reads no clock and waits for nothing. Cluster is what is around
// it: it gives the core what has come together, does the work on a [Replica], whose reads and
// writes are those of the engine, at once unless it would have to wait, and shares one sync among
// all that gathered during the last.
//
// So whole clusters run in one goroutine, on a simulated network (package simnet) and simulated
// disks, and do the same again for the same seed. sim_test.go draws clusters and what befalls
// them; sim_check_test.go says what must hold.
//
// # Reading order
//
//	version/                   dots, clocks, siblings, contexts: what is known of a key
//	ring/                      partitions, which nodes hold them (placement.go), how many have to
//	                           answer, trees of what they have
//	fields/                    the parts of messages
//	register/                  a value that all nodes agree on
//	store.go, replica.go       the read-merge-write of one node, its trees and hints (trydo.go,
//	                           life.go: which of its lives a node is in; stub.go: writes over what
//	                           is in an object store)
//	node.go, pairs.go          a node by itself (pairvalues.go, pairexpiry.go: values that end;
//	                           aloneop.go: requests that a cluster takes too)
//	grow.go, growop.go         it becomes the first of a cluster (growcheck.go: what hinders;
//	                           ungrow.go: it stays by itself after all)
//	core.go                    events, effects (peer.go: what other nodes ask of this one)
//	adopt.go, stamps.go        another topology takes the place of the one in force (reserve.go:
//	                           while the disk is full; settings.go: cluster-wide settings)
//	put.go, get.go             coordinating (look.go: a write by a node that may lack something;
//	                           readrepair.go: replicas that are behind)
//	member.go, detector.go     who is up
//	hint.go, handoff.go        what is owed to nodes that were away
//	sync.go                    what differs between replicas
//	pull.go, take.go           taking in all that another node has of a partition (pace.go: how
//	                           fast; coldcopy.go: what is in an object store)
//	cover.go, leave.go         who has to while partitions move, and who then drops them
//	trees.go                   the trees in the store, for the next start
//	behind.go                  what a node may lack, after a start or without its disk
//	health.go, stuck.go        readiness and catch-up progress; the node that blocks a move
//	outsider.go                a node that the others refuse, and two with one id
//	refusal.go                 who takes nothing of it: a full disk
//	collect.go, tombstone.go   forgetting what was deleted
//	expiry.go, expiryop.go     values that expire (clocks.go: whose clock can be trusted)
//	cas/, casop.go, caslead.go keys of linearizable buckets: who decides about them (caswork.go,
//	                           cascopy.go, cascover.go: the owners, who have a vote)
//	votes.go, proposeop.go     the register of the cluster (foundop.go: of a new one)
//	line.go, recoverop.go      the cluster goes on without most of the voters
//	cluster.go, step.go        around the core (syncer.go: what has to be durable)
//	wire/, client/             requests and answers; who asks
package replication
