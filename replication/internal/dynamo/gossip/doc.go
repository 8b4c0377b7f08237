// Package gossip implements a node's membership table and its phi accrual failure detector.
//
// A [Membership] holds the incarnation, heartbeat and liveness state of every member. It decides
// which members to gossip with, encodes its table for them, and merges the tables that they send.
// It reads no clock and sends nothing: the caller passes in the time and carries the messages.
//
// A broken link marks neither of its nodes as down, because their heartbeats travel through the
// other members.
//
// Gossip reports only which members are up. The set of members comes from the topology, through
// [Membership.SetMembers].
//
// A member is suspect when phi reaches 4, and a node whose own ticks are late raises that
// threshold. For the messages, see gossip.txt in replication/internal/core/testdata/traces.
package gossip
