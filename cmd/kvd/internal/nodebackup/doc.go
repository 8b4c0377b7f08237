// Package nodebackup makes the backups of a running node. A [Manager] saves the node's part of a
// backup when a client requests it or the [Schedule] is due, and tracks whether the parts of all
// members have arrived. Scheduled backups have no coordinator: each member lists the object store
// and decides from the listing what to do (see planBackup). The backup format belongs to
// kvd/lsm/backup.
//
// A backup is identified by its moment, the time for which it was taken. It has one part for each
// member, which is an upload of a checkpoint of that member's database.
//
// docs/reference/nodes.md#cluster-backups says when a backup is complete.
//
// # Transactions
//
// Once a cluster has used transactions, its members take their checkpoints together. The first
// member that needs its checkpoint asks all members to flush their memtables. All then pause
// transactions, take their checkpoints and resume, and each uploads its own. The requests that wait
// for the pause can wait up to 0.4 seconds beyond its end. They include all linearizable requests
// for a partition that has had transactions and needs a new leader, as after a restart, or when the
// leader has kept a forwarded transaction waiting for 0.3 seconds.
//
// If a member restarts, the topology changes or the pause exceeds its limit, the members resume and
// try again. If the coordinating member fails, the others resume at the limit. If the upload of a
// scheduled backup fails, the member keeps its checkpoint in the subdirectory backup-sets for ten
// minutes, for the retry.
//
// Until the first transaction, each member takes its checkpoint without a pause, and then asks the
// others whether a transaction has run. If it cannot reach half of the topology's voters within
// three seconds, it assumes that one has. If the first transaction runs after a member has taken
// its checkpoint independently, the backup is incomplete.
package nodebackup
