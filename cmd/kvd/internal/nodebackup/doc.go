// Package nodebackup makes the backups of a running node. A [Manager] saves the node's part of a
// backup when a client requests it or the [Schedule] is due, and tracks whether the parts of all
// members have arrived. Scheduled backups have no coordinator: each member lists the object store
// and decides from the listing what to do (see planBackup). The backup format belongs to
// kvd/lsm/backup.
//
// # Completeness
//
// A backup needs a part from members without partitions too, because they can be fallback replicas.
// All its checkpoints must be taken within nine minutes, because a tombstone can be purged after
// ten. During rebalancing the limit is five seconds. A node that misses the limit of a scheduled
// backup starts a new one, which the other nodes then complete.
//
// A member does not add its part to a scheduled backup that other members began before it started,
// because their disks may have been lost since. It begins a new backup instead.
//
// After a restore, the nodes repair the differences between their parts as they do after any
// outage. In a linearizable bucket, the latest write in any part wins.
//
// # Transactions
//
// Once a cluster has used transactions, its members take their checkpoints together:
//
//  1. The first member that needs its checkpoint asks all members to flush their memtables.
//  2. All members pause transactions, take their checkpoints, and resume.
//  3. Each member uploads its checkpoint, with transactions running again.
//
// The pause lasts as long as one small memtable flush on the slowest member. These requests wait
// until it has ended, and up to 0.4 seconds longer:
//
//   - transactions that write and have several keys, and plain writes to their keys;
//   - all linearizable requests for a partition that has had transactions and needs a new leader.
//     That includes the first request after a restart, and a partition whose leader has kept a
//     forwarded transaction waiting for 0.3 seconds.
//
// If a member restarts, the topology changes or the pause exceeds its limit, the members resume and
// try again. The limit is 2 seconds at first, and 20 seconds in the fifth and last attempt. If the
// coordinating member fails, the others resume at the limit. If the upload of a scheduled backup
// fails, the member keeps its checkpoint in the subdirectory backup-sets for ten minutes, for the
// retry.
//
// If a member is unreachable, the others save their parts, but the backup stays incomplete because
// that member cannot add its part later. A schedule starts a new backup when the member returns. An
// incomplete backup may contain parts of transactions if it lacks a majority of some partition's
// replicas.
//
// Until the first transaction, each member takes its checkpoint without a pause, and then asks the
// others whether a transaction has run. If it cannot reach half of the topology's voters within
// three seconds, it assumes that one has. If the first transaction runs after a member has taken
// its checkpoint independently, the backup is incomplete and must be repeated.
package nodebackup
