// Package sim runs a whole cluster in one goroutine, on a simulated network, disks and clocks. A
// seed determines every event, so a failure is reproducible. Only tests import this package. It
// imports package core, so those tests are in external test packages, such as quorum_test.
//
// # Scenarios
//
// A scenario starts a cluster without faults, injects specific faults, and checks the
// result. Time passes only within calls such as [Cluster.RunFor] and [Cluster.Put]:
//
//	func TestRestartedReplicaReceivesMissedWrite(t *testing.T) {
//		s := sim.QuietCluster(t, 3, env.Switches{})
//		owners, _ := s.Owners("k")
//		owners[2].Crash()
//		if _, err := s.Put(owners[0], "k", "v", ring.Quorum, false); err != nil {
//			t.Fatal(err)
//		}
//		owners[2].Start()
//		s.RunFor(time.Minute)
//		if !owners[2].Has("k") {
//			t.Error("the replica was not repaired")
//		}
//	}
//
// Most scenarios need only these parts of the API:
//
//   - Clusters: [QuietCluster] keeps its members, [ChangingCluster] is for membership changes, and
//     [AtomicCluster] also has a linearizable bucket. With [NewPartitionMove], the test drives the
//     phases of a move. [SteadyCluster] has no jitter, and [New] accepts any [Setup].
//   - Requests: [Cluster.Put], [Cluster.Get] and [Cluster.Call] wait for the response, and
//     [Cluster.Send] does not.
//   - Time: [Cluster.RunFor], [Cluster.Until] and [Cluster.Settle].
//   - Network: [Cluster.SetLinks] sets the round trip and the bandwidth. Cluster.Sent,
//     Cluster.SentByKind and Node.sentTo count bytes.
//   - Faults: [Node.Crash], [Cluster.PauseFor], [Cluster.ReplaceDisk], the methods of Cluster.Net
//     and the fields of Node.Disk. [Cluster.Heal] ends all but Disk.Space and Disk.WouldBlock.
//   - State: Node.Core has the subsystems of a running node. Use [Node.Do] for a call that produces
//     effects.
//
// A helper that the tests of only one package need belongs in that package.
//
// # Randomized simulations
//
// [RunSeeds] draws a cluster, its links, a workload and faults from each seed. After the faults
// have ended, the replicas must converge within the time and the traffic that [Convergence] allows,
// and [Checker] verifies the invariants of cmd/kvprove/guarantees.md. A failure prints the command
// that repeats its seed. Add -sim.trace to see the events of each node.
//
// Failure messages and comments name an invariant by a letter and a number, such as S4. Those with
// an S or an E are listed in cmd/kvprove/guarantees.md, and the others are described where they are
// checked.
//
// The order of the random draws is part of what a seed means. An added or moved draw changes the
// events of the seeds that regression tests name.
package sim
