package daemon

import "kvd/cmd/kvd/internal/status"

// resources emits the metrics of the disk, refusals, cache buckets, memory and connections. An
// emitter sends the samples of one Prometheus scrape.
func (e emitter) resources(s *status.Node) {
	if free := s.DiskFreeBytes; free != nil {
		e.gauge("kvd_disk_free_bytes", "Free space on the file system of the data directory.",
			float64(*free))
	}
	d := &s.Engine.Disk
	e.gauge("kvd_disk_capacity_bytes", "Size of the file system of the data directory, or 0 if "+
		"it is unknown.", float64(d.CapacityBytes))
	e.gauge("kvd_disk_available_bytes", "Space for new data, or -1 if it is unknown. At 0, only "+
		"deletes succeed.", float64(d.AvailableBytes))
	e.gauge("kvd_disk_reserve_bytes", "Space that is kept for deletes and compaction.",
		float64(d.ReserveBytes))
	e.gauge("kvd_disk_stalled_seconds", "How long the disk has not completed an operation, or 0 "+
		"if it is not stalled.", d.Stalled.Seconds())
	e.counter("kvd_disk_stalls_total", "Times that the disk has stalled.", d.Stalls)

	const refused, refusedHelp = "kvd_refusals_total", "Requests and connections that were " +
		"refused at a limit, by cause: memory, connections, overload or disk."
	n := s.Refusals()
	e.counter(refused, refusedHelp, n.Memory, "cause", "memory")
	e.counter(refused, refusedHelp, n.Connections, "cause", "connections")
	e.counter(refused, refusedHelp, n.Overload, "cause", "overload")
	e.counter(refused, refusedHelp, n.Disk, "cause", "disk")

	r := s.Resources
	if r == nil { // the status has this part only if the node was given the hook Resources
		return
	}
	e.counter("kvd_cache_evicted_keys_total", "Keys that this node has evicted from cache buckets.",
		r.Eviction.Keys)
	e.gauge("kvd_cache_disk_bytes", "Disk space that cache buckets take on this node.",
		float64(r.Eviction.DiskBytes))
	e.gauge("kvd_memory_limit_bytes", "Memory of the node: `--memory`, or the detected limit.",
		float64(r.MemoryLimitBytes))
	e.gauge("kvd_memory_requests_bytes", "Memory that requests and responses have reserved.",
		float64(r.RequestMemory.UsedBytes))
	e.gauge("kvd_memory_requests_limit_bytes", "Memory budget for requests and responses.",
		float64(r.RequestMemory.LimitBytes))
	e.counter("kvd_memory_evictions_total", "Slow clients that were disconnected to free memory.",
		r.RequestMemory.Evicted)
	e.gauge("kvd_tcp_connections",
		"Open connections on the HTTP, Redis, memcached and admin ports.",
		float64(r.Connections.Open))
	e.gauge("kvd_tcp_connections_limit", "Limit on the connections of those ports together.",
		float64(r.Connections.Limit))
	e.counter("kvd_tcp_evictions_total", "Idle connections that were closed to admit others.",
		r.Connections.Evicted)
	e.counter("kvd_tcp_abandoned_total", "Connections whose writes were dropped, because the "+
		"client closed them while those were waiting.", r.Abandoned)
}
