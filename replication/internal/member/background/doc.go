// Package background schedules the background work of a node: partition transfers, repair, expiry,
// tombstone garbage collection, compaction, backups, scrubs, uploads to a tier and long scans.
//
// Two mechanisms protect client requests. Work runs in short time slices, between which the process
// polls the network, so that a request waits for at most one slice ([Task.Yield]). And each [Class]
// of work has a share of the CPU time, which a controller derives from the latency of requests and
// from the minimum transfer rate (controller.go). A node that serves hardly any requests has no
// limit on the shares.
//
// To measure the baseline latency, the controller pauses background work for half a second every
// eight seconds. The slower of the sender and the receiver sets the rate of a transfer, and
// topology changes are not throttled. Compaction yields less as its backlog grows, and not at all
// when writes are about to be delayed. No work of the engine yields on a nearly full disk.
//
// The scheduler only delays work. It is not part of the deterministic core, to which scheduled work
// looks like slow storage.
package background
