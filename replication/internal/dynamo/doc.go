// Package dynamo groups the protocols of Amazon's Dynamo (DeCandia et al., SOSP 2007). It has no
// code of its own. The data structures that clients share with members are in the public packages
// [kvd/replication/ring] and [kvd/replication/version].
//
// The traces in replication/internal/core/testdata/traces show these protocols message by message.
//
// # Where each technique is
//
//	consistent hashing          ../../ring/ring.go          maps a key to a partition
//	preference lists            ../../ring/placement.go     lists its owners and fallbacks
//	vector clocks               ../../version/version.go    orders the versions of a key
//	siblings                    ../../version/object.go     keeps concurrent versions
//	N, R and W                  ../../ring/level.go         counts the required responses
//	quorum writes               quorum/write.go             coordinates a put or a delete
//	quorum reads                quorum/read.go              coordinates a get
//	read repair                 quorum/readrepair.go        updates the stale replicas of a read
//	sloppy quorum               quorum/writetarget.go       replaces owners that are down
//	hinted handoff              repair/hintedhandoff.go     delivers the writes that they missed
//	Merkle trees                ../../ring/merkle.go        summarizes a partition
//	anti-entropy                repair/antientropy.go       compares the trees of replicas
//	gossip                      gossip/membership.go        merges membership tables
//	failure detection           gossip/failuredetector.go   decides that a node is down
//	adding and removing nodes   repair/rebalance_stream.go  copies partitions to new owners
//
// # Differences from the paper
//
// Gossip says only which nodes are alive. Ownership changes by consensus, in
// [kvd/replication/internal/member/topology]. Package overwrite lets a write without a causal
// context replace earlier writes, and package verdict steers requests away from a slow node.
package dynamo
