package replication

import (
	"time"

	"kvd/lsm"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// Status is the status report of a node.
type Status struct {
	Version       string            `json:"version"`
	Time          time.Time         `json:"time"` // the node's wall clock
	UptimeSeconds float64           `json:"uptime_seconds"`
	Draining      bool              `json:"draining"`
	Requests      map[string]uint64 `json:"requests"` // completed, by kind
	Engine        lsm.Metrics       `json:"engine"`
	DiskFreeBytes *int64            `json:"disk_free_bytes,omitempty"` // nil if unknown
	Transport     any               `json:"transport,omitempty"`
	Exposure      any               `json:"exposure,omitempty"`
	Resources     any               `json:"resources,omitempty"`
	Backup        any               `json:"backup,omitempty"`
	Cluster       *wire.Ring        `json:"cluster,omitempty"` // members only; no Owners
	Health        *stats.NodeHealth `json:"health,omitempty"`  // members only
	Keys          *stats.KeyFigures `json:"keys,omitempty"`    // nil if none is hot or large
}
