// Package backup stores incremental backups of [lsm] databases in an object store ([tier.Store])
// and restores them.
//
//	part, err := backup.SaveDB(ctx, store, db, nil)
//	if err != nil {
//		return err
//	}
//	err = backup.Restore(ctx, store, part, "restored", nil)
//
// A [Backup] is identified by a timestamp, its Moment. It has one [Part] per node, which lists the
// files of a checkpoint of that node's database. [SaveDB] backs up an open database, and [Save]
// backs up a checkpoint or a closed database. [List], [Verify], [Restore] and [Prune] need only the
// store.
//
// SSTables are immutable, so a backup uploads only those that the store does not have yet. An
// SSTable is reused if an earlier part has one with the same random UID or the same contents.
//
// A store should hold the backups of one database or cluster. If a copy of it writes there, such as
// a restored database, or a cluster that has restarted on empty disks, [Histories] tells their
// backups apart. One call of Prune removes backups from only one history. After a real recovery,
// [TakeOver] lets the copy continue the history of its original.
//
// # Durability and errors
//
// A part is written after all the files that it lists, so an interrupted backup never appears as a
// part. Requests are retried while the store is unavailable. An interrupted Save or Restore can be
// run again, and reuses the files that were already transferred. Restore checks every file against
// its SHA-256 hash.
//
// # Concurrency and pruning
//
// Save and Prune may run concurrently, even on different machines. They use no locks, and instead
// rely on these time limits, measured by the store's clock:
//
//   - Prune first only marks a backup as pruned. Its objects are deleted after a grace period of
//     seven days.
//   - A file that no part references is deleted once it is older than the grace period.
//   - Save may reuse the files of a backup that was not marked when Save began, and files that an
//     interrupted Save uploaded within the last three days. Save fails if it takes more than three
//     days. The two limits add up to less than the grace period, so every reused file still exists
//     when Save finishes.
//
// Backups are ordered by the store's clock ([Part.Started]), never by the Moment, which a client
// chooses.
//
// Prune deletes unreferenced files, so it must see every part. It stops if a listed part is
// unreadable, and it does not rely on a single listing. It deletes only objects whose names this
// package generates, so a store may also hold the objects of other programs.
//
// # Storage format
//
// A store contains these objects:
//
//	files/NODE/SHA256-RANDOM    a database file, named by the hash of its contents
//	files/_clock/RANDOM         temporary; used to read the store's clock
//	backups/MOMENT/NODE.json    a part: the list of files and their objects
//	backups/probe/RANDOM        temporary; used to check that a listing is complete
//	index/MOMENT-NODE           empty; lets Prune find a part that a listing omits
//	claims/MOMENT/...           empty; keeps two copies of the data from using one timestamp
//	saving/...                  reserved for coordination among the nodes of a cluster
//	pruned/MOMENT               marks the backup as pruned
//
// In addition, an object named `damaged/NODE/SHA256-RANDOM` marks the corresponding file as
// corrupt, so that later parts do not reuse it.
//
// The random suffix ensures that a file's object name is never reused. A part is in JSON Lines
// format, with a header line followed by one line per file. Keys are base64-encoded. The field
// format is 2 if the application ID has the bit lsm.ApplicationChecked, and otherwise 1.
// The lines in this example are wrapped for display:
//
//	{"format":1,"moment":"2026-12-24T06:00:00Z","node":"n1","members":["n1","n2"],
//	 "database":"5f1c02a7d83e9b46","whose":7451606215803872875,"kvd":"1.0","files":3,
//	 "bytes":4195403,"sha256":"9f86d0...","started":"2026-12-24T06:00:01Z"}
//	{"name":"000012.sst","bytes":4194304,"sha256":"60303a...","object":"files/n1/60303a...-K7QX",
//	 "uid":"a1b2c3d4e5f60718","from":"YXBwbGU=","to":"cGVhcg==","entries":40960}
//	{"name":"MANIFEST-000013",...}
//	{"name":"CURRENT",...}
//
// The sha256 field of the header is the hash of all following lines.
package backup
