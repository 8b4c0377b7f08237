// Package repair implements the offline tools, which work on a data directory that no process has
// open: inspection of its files (inspect.go), verification (verify.go) and salvage into a new
// database (salvage.go). None of them modifies the directory or runs recovery on it, so they work
// on a database that lsm.Open refuses. Package lsm exports them.
package repair
