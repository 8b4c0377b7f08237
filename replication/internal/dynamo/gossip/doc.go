// Package gossip implements a node's membership table and its phi accrual failure detector.
//
// A [Membership] holds the incarnation, heartbeat and liveness state of every member. It decides
// which members to gossip with, encodes its table for them, and merges the tables that they send.
// It reads no clock and sends nothing: the caller passes in the time and carries the messages.
//
// Gossip reports only which members are up. The set of members comes from the topology, through
// [Membership.SetMembers].
//
// Once per second, a node increments its heartbeat and exchanges its table with two random members.
// A member is suspect when phi reaches 4, and down when another node confirms the suspicion. A node
// that can reach no other member needs no confirmation. A node whose own ticks are late raises the
// threshold.
package gossip
