// Package sender decides whether, when and where a request is sent again. The sender is the Go
// client, a node that forwards a write, or a client of the simulator. Each drives a [Call]: it
// reports what became of an attempt, and performs the [Action] that it gets in return. The package
// has no clock and performs no I/O. Its times are readings of the sender's monotonic clock.
//
// An attempt is one transmission of the request. A route lists the nodes to try, in order, and a
// round is one pass over a route.
// The ring is the sender's copy of the cluster's members and partition owners. A request may carry
// the epoch of the ring by which it was routed, so that a node can report that this ring is
// outdated.
//
// A request that certainly had no effect continues at the next node of its route, if the error is
// temporary; see [CanRetry]. After the last node, a new round begins after a random pause. A node
// that forwards a write makes one round, and continues it only after a fault of the owner itself.
//
// A write that gets no response may have been applied. In a linearizable bucket, every attempt
// therefore carries an ID and a ticket, with which the sender can make an inquiry: it asks the next
// node what became of the attempt; see package attempt. In a siblings or last-write-wins (lww)
// bucket, the sender abandons the attempt and repeats the write:
//
//   - Every attempt has a ceiling: the coordinator's clock, as estimated from its responses, plus a
//     margin. The attempt gets no timestamp above it. A coordinator that would need one refuses
//     the attempt and reports that timestamp, and the next attempt has twice the margin.
//   - A repeat has a floor: the highest ceiling of the abandoned attempts. Its timestamp exceeds
//     the floor, and its causal context is unchanged. In a siblings bucket it also leaves a marker
//     that voids those attempts; see package version.
//   - A repeat carries the time of the first attempt. If its key has been deleted since, the delete
//     may have removed that attempt. The repeat is then refused, and the outcome is unknown.
//   - The sender repeats only after the margin has passed, and then ignores earlier attempts.
//
// With any clocks, an abandoned attempt can then neither replace nor outrank the repeat, or a write
// that has seen it. A bad estimate costs a refusal.
//
// A node that responds that it has reached no other replica may be cut off from its peers. Once per
// call, the sender treats that like a missing response.
//
// If a call fails while an earlier attempt may have been applied, its outcome is unknown.
package sender
