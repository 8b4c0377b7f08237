package status

import (
	"fmt"
	"time"

	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm/budget"
)

// RefusalWindow is how long a refusal counts as recent, and the least time between two log lines
// about refusals.
const RefusalWindow = 10 * time.Second

// Resources describes the memory and the file descriptors of a node's process. The engine's metrics
// describe its disk.
type Resources struct {
	MemoryLimitBytes int64             `json:"memory_limit_bytes"`
	MemoryUsedBytes  int64             `json:"memory_used_bytes"` // 0 if unknown
	RequestMemory    budget.Metrics    `json:"request_memory"`
	FileLimit        int               `json:"file_limit"`
	OpenFiles        int               `json:"open_files"` // 0 if unknown
	Connections      connlimit.Metrics `json:"tcp_connections"`
	Recent           Refusals          `json:"recent_refusals"` // within RefusalWindow
	Eviction         Eviction          `json:"eviction,omitzero"`
	// Abandoned counts connections whose writes were dropped; see package abandon.
	Abandoned uint64 `json:"abandoned_connections,omitzero"`
}

// Eviction describes the cache buckets of a node.
type Eviction struct {
	Keys      uint64 `json:"evicted_keys"`
	DiskBytes int64  `json:"disk_bytes"`        // that the cache buckets take
	Problem   string `json:"problem,omitempty"` // why eviction cannot keep a limit
}

// Refusals counts the requests and connections that a node has refused, by cause.
type Refusals struct {
	Memory      uint64 `json:"memory"` // includes slow clients that were disconnected
	Connections uint64 `json:"connections"`
	Overload    uint64 `json:"overload"`
	Disk        uint64 `json:"disk"`
}

// Refusals returns the totals since the node started. They are complete only in the node's own
// process, because they include counters from s.Local.
func (s *Node) Refusals() Refusals {
	n := Refusals{Connections: s.Transport.Refused,
		Disk:     s.Engine.Disk.Refused + s.Local.Counts.LackedSpace,
		Overload: s.Transport.Overloaded + s.Local.Counts.Overloaded}
	if r := s.Resources; r != nil {
		n.Memory = r.RequestMemory.Refused + r.RequestMemory.Evicted
		n.Connections += r.Connections.Refused
	}
	return n
}

// Since returns the refusals after an earlier total. The conversion of a standalone node to a
// cluster member resets some counters, so a negative difference counts as 0.
func (n Refusals) Since(earlier Refusals) Refusals {
	minus := func(a, b uint64) uint64 { return a - min(a, b) }
	return Refusals{minus(n.Memory, earlier.Memory), minus(n.Connections, earlier.Connections),
		minus(n.Overload, earlier.Overload), minus(n.Disk, earlier.Disk)}
}

// Usage is the use and the limit of one resource, formatted for display.
type Usage struct {
	Name, Text string
	Share      float64 // of the limit that is in use, from 0 to 1
}

// Usages describes each resource that the node reports. size formats a number of bytes.
func (s *Node) Usages(size func(bytes int64) string) (all []Usage) {
	add := func(name string, used, limit int64, format string, args ...any) {
		share := min(float64(used)/float64(max(limit, 1)), 1)
		all = append(all, Usage{name, fmt.Sprintf(format, args...), share})
	}
	if d := &s.Engine.Disk; d.CapacityBytes > 0 {
		add("disk", d.CapacityBytes-d.AvailableBytes, d.CapacityBytes,
			"%s free of %s, %s available for new data%s; %s refused", size(d.FreeBytes),
			size(d.CapacityBytes), size(d.AvailableBytes), s.fullInText(),
			display.Plural(d.Refused, "write"))
	} else if free := s.DiskFreeBytes; free != nil {
		used := s.LocalBytes()
		add("disk", used, used+*free, "%s free", size(*free))
	}

	r := s.Resources
	if r == nil {
		return all
	}

	if r.MemoryUsedBytes > 0 {
		add("memory", r.MemoryUsedBytes, r.MemoryLimitBytes, "%s of %s",
			size(r.MemoryUsedBytes), size(r.MemoryLimitBytes))
	}

	m := &r.RequestMemory
	c := &r.Connections
	add("request memory", m.UsedBytes, m.LimitBytes, "%s of %s; %s refused, %s disconnected",
		size(m.UsedBytes), size(m.LimitBytes),
		display.Plural(m.Refused, "request"), display.Plural(m.Evicted, "slow client"))
	if r.OpenFiles > 0 {
		add("open files", int64(r.OpenFiles), int64(r.FileLimit), "%s of %s",
			display.Count(int64(r.OpenFiles)), display.Count(int64(r.FileLimit)))
	}

	add("TCP connections", int64(c.Open), int64(c.Limit),
		"%s of %s; %s refused, %s closed while idle", display.Count(int64(c.Open)),
		display.Count(int64(c.Limit)), display.Count(int64(c.Refused)),
		display.Count(int64(c.Evicted)))
	return all
}

const (
	// lowDiskBytes is the free space that compactions may need, even for a small database.
	lowDiskBytes = 1.5e9
	// fullDiskNotice is how long before the disk is expected to be full it is reported.
	fullDiskNotice = 24 * time.Hour
	// maxForecast is the longest time until the disk is full that is worth showing.
	maxForecast = 90 * 24 * time.Hour
	// maxForecastFactor is the largest ratio of available space to data that allows a forecast.
	maxForecastFactor = 100
)

// fullIn estimates the time until the node refuses new data, at the recent rate of growth. That
// rate covers the whole file system. On a nearly empty node it reflects only preallocated files and
// other programs, so there is no estimate.
func (s *Node) fullIn() (d time.Duration, ok bool) {
	disk := &s.Engine.Disk
	if disk.AvailableBytes <= 0 || disk.GrowthBytesPerSecond <= 0 ||
		s.LocalBytes() < disk.AvailableBytes/maxForecastFactor {
		return 0, false
	}
	seconds := float64(disk.AvailableBytes) / disk.GrowthBytesPerSecond
	if seconds > maxForecast.Seconds() {
		return 0, false
	}
	return time.Duration(seconds * float64(time.Second)), true
}

func (s *Node) fullInText() string {
	d, ok := s.fullIn()
	if !ok {
		return ""
	}
	var text string
	switch {
	case d >= 48*time.Hour:
		text = display.Plural(int(d.Hours()/24), "day")
	case d >= 2*time.Hour:
		text = display.Plural(int(d.Hours()), "hour")
	default:
		text = display.Plural(max(int(d.Minutes()), 1), "minute")
	}
	return " (full in about " + text + " at the present rate)"
}

// lowDisk returns the space for new data, and whether it is running out: it is less than a fifth of
// the data, less than lowDiskBytes (at most a fifth of the disk), or forecast to be used up within
// fullDiskNotice. A forecast counts only once the data takes more than is left, so that a burst of
// writes to a large disk is no issue.
func (s *Node) lowDisk() (available int64, isLow bool) {
	used := s.LocalBytes()
	disk := &s.Engine.Disk
	if disk.CapacityBytes == 0 { // a file system without a size
		if s.DiskFreeBytes == nil {
			return 0, false
		}
		return *s.DiskFreeBytes, *s.DiskFreeBytes < max(used/5, lowDiskBytes)
	}

	available = disk.AvailableBytes
	if r := s.Resources; r != nil && r.Eviction.Problem == "" && r.Eviction.DiskBytes > used/5 {
		return available, false // caches are meant to fill the disk, and they yield to other data
	}

	remaining, isGrowing := s.fullIn()
	isSoon := isGrowing && remaining < fullDiskNotice && available < used
	isSmall := available < max(used/5, min(lowDiskBytes, disk.CapacityBytes/5))
	return available, !disk.IsFull && (isSoon || isSmall)
}

// resourceIssues reports the resources that are running out, or that recent requests have lacked.
// The state of the engine reports a disk that is full or stalled.
func (s *Node) resourceIssues() (all []Issue) {
	name := s.name()
	add := func(do, format string, args ...any) {
		all = append(all, Issue{Warning, name, fmt.Sprintf(format, args...), do})
	}
	if available, isLow := s.lowDisk(); isLow {
		add("delete data or other files, or enlarge the disk",
			"the disk of %s has only %s free for %s of data%s", name, display.Bytes(available),
			display.Bytes(s.LocalBytes()), s.fullInText())
	}

	r := s.Resources
	if r == nil {
		return all
	}

	if problem := r.Eviction.Problem; problem != "" {
		add("give the keys of the cache a TTL, delete keys, or raise the size of the cache or "+
			"of the disk; with tiered storage, tombstones also take space while a member is down",
			"%s cannot evict enough keys: %s", name, problem)
	}

	if pinned := s.Engine.Cache.PinnedBytes; pinned > r.MemoryLimitBytes/5 {
		add("raise --memory or add nodes, because they grow with the data",
			"the filters and indexes of the SSTables of %s take %s of its %s of memory", name,
			display.Bytes(pinned), display.Bytes(r.MemoryLimitBytes))
	}

	if n := r.Recent.Memory; n > 0 {
		add("send fewer large requests at once, or raise --memory",
			"%s is short of memory for requests (%s) and has just refused %s", name,
			display.Bytes(r.RequestMemory.LimitBytes), display.Plural(n, "request"))
	}

	const moreConnections = "use smaller connection pools, or raise the limit on open files " +
		"(ulimit -n) and --memory"
	if n := r.Recent.Connections; n > 0 {
		add(moreConnections, "%s is at its connection limit and has just refused %s", name,
			display.Plural(n, "connection"))
	} else if r.Connections.Open >= r.Connections.Limit {
		add(moreConnections, "%s is at its limit of %s", name,
			display.Plural(r.Connections.Limit, "TCP connection"))
	}

	if n := r.Recent.Overload; n > 0 {
		add("lower the request rate, or add nodes", "%s is overloaded and has just refused %s",
			name, display.Plural(n, "request"))
	}
	return all
}
