// Package bulk implements "kvd import" and "kvd export". A [Store] is the source or destination of
// the pairs: a standalone node, a cluster, or a data directory that is opened offline. An
// [Importer] writes pairs to it concurrently, and a [Report] counts them and keeps a checksum that
// does not depend on their order. "kvd restore --running" and "kvd demo" use the same importer.
package bulk
