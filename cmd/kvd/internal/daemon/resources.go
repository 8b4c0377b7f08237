package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"runtime/debug"
	"sync/atomic"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/platform"
	"kvd/cmd/kvd/internal/status"
	"kvd/lsm/procs"
	"kvd/replication/server"
)

// resources owns the limits of the process: its memory and its file descriptors. A
// server.MemoryPlan divides the memory into shares for the storage engine, the filters and indexes
// of SSTables, and requests. This file derives from it the memory for TCP connections and the limit
// of the Go heap. A refusal is a request or a connection that the node has rejected at one of its
// limits.
type resources struct {
	memory      server.MemoryPlan
	files       int // the limit on open files
	connections *connlimit.Pool
	recent      atomic.Pointer[status.Refusals] // within status.RefusalWindow; see watch
}

// newResources divides the resources of the process, and sets Go's memory limit.
func newResources(c server.Config, log *slog.Logger) (*resources, error) {
	available := procs.MemoryLimit()
	if c.Memory == 0 && available < server.MinMemory {
		return nil, cli.Usagef("the process may use %d MiB of memory, but a node needs %d MiB; "+
			"raise the limit of its container or service, or override it with --memory",
			available>>20, server.MinMemory>>20)
	}

	if c.Memory > available {
		log.Warn("--memory exceeds the memory that the process may use, so the node can be killed",
			"memory_bytes", c.Memory, "available_bytes", available)
	}

	r := &resources{memory: c.MemoryPlan(), files: platform.MaxOpenFiles()}
	r.connections = connlimit.NewPool(connectionLimit(r.files), connectionMemory(r.memory.Total))
	r.limitHeap(0)

	// Above its limit, the garbage collector may take half of the processor time.
	// The argument -1 only reads the limit.
	if limit := debug.SetMemoryLimit(-1); limit < r.memory.Requests {
		log.Warn("GOMEMLIMIT is below the memory for requests, so a heavy load would slow the "+
			"node down; unset it, and limit the node with --memory", "limit_bytes", limit,
			"request_memory_bytes", r.memory.Requests)
	}

	log.Info("resource limits", "memory_bytes", r.memory.Total, "memtable_bytes",
		r.memory.Memtable, "cache_bytes", r.memory.Cache, "request_memory_bytes",
		r.memory.Requests, "open_files", r.files, "tcp_connections", r.connections.Metrics().Limit)
	return r, nil
}

// ownedMemory returns the server.Config.Memory of a node that has its process to itself: --memory
// if that is set, and otherwise the detected limit.
//
// The sizes that the operator has set, such as --cache, may not fit in the detected limit. The
// result is then 0, which means unset: the server refuses to start if the sizes do not fit in
// Config.Memory, but only warns if that field is unset.
func ownedMemory(c server.Config) int64 {
	if p := c.MemoryPlan(); c.Memory == 0 && p.Fits() && p.Total <= procs.MemoryLimit() {
		return p.Total
	}
	return c.Memory
}

// connectionLimit returns how many TCP connections a node accepts on all ports together. The
// engine's SSTables get a quarter of the descriptors first (see lsm.Options.MaxOpenFiles), and the
// rest of the engine, the peers and object stores get a further share.
func connectionLimit(files int) int {
	return max(files-files/4-max(files/16, 40)-connlimit.Overhead, minConnections)
}

const minConnections = 8

// Two amounts govern the memory of TCP connections. connectionMemory is the most that they may use.
// connectionShare is how much they can use without borrowing. The memory that they use beyond it is
// charged to the budget for requests; see connlimit.Pool.BorrowAbove.

// connectionMemory returns the limit on the memory of all TCP connections: half of the node's
// memory beyond the first baseBytes, but enough for minConnections.
func connectionMemory(total int64) int64 {
	const baseBytes = 96 << 20
	return max((total-baseBytes)/2, minConnections*connlimit.ActiveBytes)
}

// connectionShare returns the memory that TCP connections can use without borrowing. Normally that
// is what the plan leaves unassigned. If the operator has oversized the engine, little is left. The
// share is then raised so that connections borrow at most 13/16 of the budget for requests, and
// cannot starve small requests.
func connectionShare(p server.MemoryPlan) int64 {
	return max(p.Total-p.Engine-p.Indexes-p.Requests, connectionMemory(p.Total)-p.Requests/16*13, 0)
}

// limitHeap makes the garbage collector keep the process within its memory, unless the operator
// has set GOMEMLIMIT. pinned is the size of the filters and indexes of SSTables.
func (r *resources) limitHeap(pinned int64) {
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(heapLimit(r.memory, pinned))
	}
}

// heapLimit returns Go's memory limit. That limit does not count memory outside the Go heap, so the
// memtables, the block cache and the pinned bytes are subtracted, as is headroom for the program's
// code, socket buffers and the page cache. The result stays above the request budget, or the
// collector would run all the time.
func heapLimit(p server.MemoryPlan, pinned int64) int64 {
	headroom := 12<<20 + p.Total/8
	return max(p.Total-headroom-p.Engine-pinned, p.Requests/2*3)
}

// watch follows the status of the node until ctx is canceled: it adjusts Go's memory limit, and
// records and logs refusals.
func (r *resources) watch(ctx context.Context, m *monitor, log *slog.Logger) {
	var history refusalHistory
	for cli.Sleep(ctx, resourceTick) {
		s := m.node.Load().status()
		r.limitHeap(s.Engine.Cache.PinnedBytes)
		total := s.Refusals()
		r.recent.Store(new(history.add(total)))
		history.log(log, total, time.Now())
	}
}

// report returns the use and the limits of the resources. n is nil until the node is open.
func (r *resources) report(n *servedNode) *status.Resources {
	if n == nil {
		return nil
	}
	report := &status.Resources{MemoryLimitBytes: r.memory.Total, MemoryUsedBytes: usedMemory(),
		RequestMemory: n.requests.Metrics(), FileLimit: r.files, OpenFiles: openFiles(),
		Connections: r.connections.Metrics(), Eviction: status.Eviction(n.node.EvictionStatus()),
		Abandoned: n.pauses.Abandoned()}
	if recent := r.recent.Load(); recent != nil {
		report.Recent = *recent
	}
	return report
}

// usedMemory returns the resident memory that the kernel cannot reclaim, or 0 if it is unknown.
func usedMemory() int64 {
	text, _ := os.ReadFile("/proc/self/statm")
	var size, resident, shared int64
	if _, err := fmt.Sscan(string(text), &size, &resident, &shared); err != nil {
		return 0
	}
	return (resident - shared) * int64(os.Getpagesize())
}

// openFiles returns the number of open descriptors, or 0 if it is unknown.
func openFiles() int {
	const path = "/proc/self/fd"
	if info, err := os.Stat(path); err == nil && info.Size() > 0 { // Linux 6.2 and later
		return int(info.Size())
	}
	dir, err := os.Open(path)
	if err != nil {
		return 0
	}
	defer dir.Close()
	names, _ := dir.Readdirnames(0)
	return len(names)
}
