// Package linear is the replication mode of linearizable buckets. It routes each request to the
// leader of its partition, connects the Paxos roles of package cas to the network and the store,
// and recovers an acceptor after its disk was lost or its partition has moved.
package linear
