// Package formats reads key-value pairs from CSV, TSV, JSON, JSON Lines and Redis command files.
// [Open] detects the text encoding and the format of a file, and [Read] passes each pair to a
// callback and reports invalid records with their position.
// [OpenDump] reads the RDB files of Redis.
//
// Package jsonform defines the records of JSON Lines.
//
// In the JSON forms {"k":"v"} and [["k","v"]], a number or a boolean is imported as its text. In a
// command file, SET accepts EX, PX, EXAT and PXAT, and binary data uses escapes such as "\xff".
//
// An RDB file is read three times, so it cannot be streamed from a pipe. Redis 7.4 and Valkey 8
// list the hash slots in the snapshot of a cluster node. An older file is recognized as one shard
// only if it has keys in at least 256 slots, and none in a range of half of all slots.
package formats
