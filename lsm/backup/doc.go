// Package backup keeps databases of the engine in an object store ([tier.Store]) and brings them
// back. A backup is of a moment. It has a part for each node: the files of a checkpoint of its
// database.
//
// [SaveDB] backs up an open database, and [Save] a checkpoint or a closed one. [List], [Verify],
// [Restore] and [Prune] work on the store.
//
// Tables never change, so a part is written by sending those that the store does not have yet, and
// then one object that lists them all. A table is the same as one of an earlier part when both have
// the random identity that is in each table, or the same bytes. The second backup costs what has
// changed.
//
// # Objects
//
//	files/NODE/SHA256-RANDOM    a file, by the hash of its bytes
//	files/_clock/RANDOM         written to learn the time of the store, and deleted
//	backups/MOMENT/NODE.json    a part: which files, under which names
//	backups/probe/RANDOM        written to check that a listing reaches its end, and deleted
//	index/MOMENT-NODE           empty; lets Prune find a part that a listing omits
//	saving/...                  reserved for the nodes of a cluster, to coordinate a backup
//	pruned/MOMENT               the backup of that moment is given up
//	damaged/NODE/SHA256-RANDOM  the file of that name is damaged: no later part counts on it
//
// No name is used twice: the random end sees to it. A part is written last, so that where it is,
// all that it lists is there too. It is lines of JSON, first what it is, then a line for each file;
// keys are in base64:
//
//	{"format":1,"moment":"2026-12-24T06:00:00Z","node":"n1","members":["n1","n2"],
//	 "database":"5f1c02a7d83e9b46","whose":7451606215803872875,"kvd":"1.0","files":3,
//	 "bytes":4195403,"sha256":"9f86d0...","started":"2026-12-24T06:00:01Z"}
//	{"name":"000012.sst","bytes":4194304,"sha256":"60303a...","object":"files/n1/60303a...-K7QX",
//	 "uid":"a1b2c3d4e5f60718","from":"YXBwbGU=","to":"cGVhcg==","entries":40960}
//	{"name":"MANIFEST-000013",...}
//	{"name":"CURRENT",...}
//
// (each of them on one line). The sha256 of the first line is that of all lines behind it.
//
// # Giving up old backups
//
// There are no locks: whoever writes and whoever prunes may not even know of each other. What keeps
// them apart is time, by the clock of the store:
//
//   - Prune only marks a backup at first. Its objects go after [grace].
//   - A file that no part lists goes when it is older than that, too.
//   - A part under way may use files of a backup that was not marked when it began, and those that
//     a part which broke off has left within [leftoverMax]. It fails when it takes longer than
//     [saveMax]. The sum of both is less than grace, so all that it uses is there when it is done.
//
// The order of backups also comes from the clock of the store ([Part.Started]), never from the
// moment, which a client chooses.
//
// A file is deleted because no part references it, so Prune must know every part. It stops if a
// listed part cannot be read, and it does not trust a single listing.
package backup
