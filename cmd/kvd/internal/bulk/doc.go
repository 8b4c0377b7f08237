// Package bulk implements "kvd import" and "kvd export". A [Store] is the destination of an import:
// a standalone node, a cluster, or a data directory that is opened offline. An [Importer] writes
// pairs to it concurrently, and a [Report] counts them and keeps a checksum that does not depend on
// their order. "kvd restore --running" and "kvd demo" use the same importer.
//
// An import verifies each batch by reading it back. In a cluster, it compares digests from a quorum
// of the replicas, and reads only the keys that these do not confirm. Keys with siblings bypass the
// batches; see siblings.go.
//
// # Export
//
// An export copies a source to a sink. The source is the snapshot of a standalone node, a running
// cluster, or the databases of a directory or a backup; see exportsource.go. The sink locks its
// destination. It writes JSON Lines to FILE.partial, which it renames when the export is complete.
//
// # Ingestion
//
// An offline import of ascending keys builds SSTables. It uses ordinary writes for the last 4 MiB
// or less, for values that expire, around keys of linearizable buckets, from the first key that is
// out of order, with --resume or --dir, and if the pairs average about 10 bytes or less. Only keys
// and values count toward these sizes.
//
// # Large hashes
//
// An export holds one Redis hash in memory at a time, and writes a hash of up to 8 MiB as one pair.
// An import verifies the pages of a larger hash and writes its key after all other pairs, so that
// the hash appears complete or not at all. The pages of an interrupted import are deleted after 24
// hours.
package bulk
