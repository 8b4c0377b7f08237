// Package datadir implements the data directory of a database: the names of its files, the CURRENT
// file, the directory lock, and the durable creation and removal of files. It does not interpret
// the contents of manifests, WAL segments or SSTables. The list of files is in names.go.
package datadir
