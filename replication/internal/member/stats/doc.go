// Package stats measures the requests that a node serves.
//
// [Counters] count the requests of one kind and their latencies. A [KeyWatch] samples requests to
// find hot keys and large keys. Both are safe for concurrent use and cheap enough to call for every
// request. A [Throttle] counts the bytes of partition transfers and enforces their maximum rate.
package stats
