// Package formats reads key-value pairs from CSV, TSV, JSON, JSON Lines and Redis command files.
// [Open] detects the text encoding and the format of a file, and [Read] passes each pair to a
// callback and reports invalid records with their position.
// [OpenDump] reads the RDB files of Redis.
//
// The package also defines the JSON form of a pair, which "kvd export", "kvd get" and the HTTP
// front end share.
package formats
