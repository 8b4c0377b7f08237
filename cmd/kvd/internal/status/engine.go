package status

import (
	"errors"
	"strings"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/lsm"
)

// EngineState says whether a storage engine accepts writes, and if not, how it recovers.
type EngineState int

const (
	Writable    EngineState = iota // the engine is healthy
	DiskFull                       // writes resume when there is free space
	DiskStalled                    // writes resume when the disk responds
	Suspended                      // the engine retries an operation that failed
	Failed                         // the node must be restarted
)

// healthyText is the lsm.Metrics.State of an engine that accepts writes.
const healthyText = "healthy" // wire value

// EngineState classifies the state of the node's engine. In the node's own process, it examines the
// error with which the engine rejects writes. A status response has only the text of that error,
// which is surrounded by a prefix and the cause, so it searches the text instead.
func (s *Node) EngineState() EngineState {
	is := func(kind error) bool {
		if err := s.Engine.WriteError; err != nil {
			return errors.Is(err, kind)
		}
		return strings.Contains(s.Engine.State, kind.Error())
	}

	switch {
	case s.Engine.Disk.Stalled > 0:
		return DiskStalled
	case s.Engine.State == healthyText:
		return Writable
	case is(lsm.ErrDiskFull):
		return DiskFull
	case is(lsm.ErrSuspended):
		return Suspended
	}
	return Failed
}

// EngineText formats the state of the node's engine for display.
func (s *Node) EngineText() string {
	return display.Escape(cli.ServerPrefixes.Replace(s.Engine.State))
}

// String describes the state without the error that caused it.
func (e EngineState) String() string {
	switch e {
	case Writable:
		return healthyText
	case DiskFull:
		return lsm.ErrDiskFull.Error()
	case DiskStalled:
		return "disk stalled"
	case Suspended:
		return lsm.ErrSuspended.Error()
	}
	return lsm.ErrReadOnly.Error()
}

// advice returns the fix for an engine that rejects writes.
func (e EngineState) advice() string {
	switch e {
	case DiskFull:
		return "free disk space or delete data; writes then resume automatically"
	case DiskStalled:
		return "check the device and the kernel log; the node resumes when the disk responds"
	case Suspended:
		return "check its log for the cause; the node retries automatically"
	}
	return "check its log for the cause, fix it, and restart the node"
}

// LocalBytes returns the size of the node's SSTables on its local disk. It excludes data in an
// object store and data that a restore has not downloaded yet.
func (s *Node) LocalBytes() int64 {
	n := int64(s.Engine.ValueFiles.Bytes) - int64(s.Engine.Tier.Bytes+s.Engine.Restore.Bytes)
	for _, l := range s.Engine.Levels {
		n += int64(l.Bytes)
	}
	return max(n, 0)
}
