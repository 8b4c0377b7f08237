// Package disk owns the disk of a database: its space and its responsiveness.
//
// [Space] measures the free space and divides it among new data, flushes and compactions. The
// division itself is the pure function Config.plan. An optional ballast file holds some space
// back, in case another program fills the file system. CockroachDB has such a file too, but its
// operator deletes it, whereas here the first write that lacks space does.
//
// [Watchdog] notices operations that do not return, as Pebble's disk health checks do. It reports
// them instead of ending the process. [FS] connects all file operations to both.
package disk
