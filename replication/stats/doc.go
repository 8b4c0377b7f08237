// Package stats has the figures that a node reports: its requests, its counters and its health. It
// is not API: it is importable for the kvd command, and may change in any release.
//
// [Counters] count the requests of one kind and their latencies. A [KeyWatch] samples requests to
// find hot keys and large keys. Both are safe for concurrent use and cheap enough to call for every
// request. A [Throttle] counts the bytes of partition transfers and enforces their maximum rate.
//
// [Counts] and [NodeHealth] are plain values, which the core of a cluster member fills in.
package stats
