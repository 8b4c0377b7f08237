// Package nodebackup makes the backups of a running node. A [Manager] saves the node's part of a
// backup when a client requests it or the [Schedule] is due, and tracks whether the parts of all
// members have arrived. Scheduled backups have no coordinator: each member lists the object store
// and decides from the listing what to do (see planBackup). The backup format belongs to
// kvd/lsm/backup.
//
// A backup is identified by its moment, the time for which it was taken. It has one part for each
// member, which is an upload of a checkpoint of that member's database.
//
// docs/reference/nodes.md#cluster-backups says when a backup is complete, and how the members
// coordinate their checkpoints.
package nodebackup
