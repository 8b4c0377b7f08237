package compaction

import (
	"math"
	"time"

	"kvd/lsm/procs"
)

// If writes arrive faster than compaction can absorb them, the backlog grows without limit. The
// functions in this file prevent that. Their input is the pressure, which measures the backlog; see
// [Config.Pressure]. As it rises, compaction stops pausing for requests, then gets more workers,
// and writes are delayed.

const (
	// slowdownPressure is the pressure above which writes are delayed.
	slowdownPressure = 0.5
	// minDrainBytes is the lower bound on the drain rate, in bytes per second. A measurement near
	// zero, for example after a pause, must not stop writes.
	minDrainBytes = 1 << 20
	// maxDelay bounds the wait for one write.
	maxDelay = time.Second
)

// Delay returns the write delay for a write of the given size at the given pressure. drain is the
// rate, in bytes per second, at which compaction absorbs writes. It must be measured only while
// compaction runs, or idle time would look like a slow disk.
//
// The delay is 0 up to slowdownPressure and grows with the square of the excess. At pressure 1,
// writes are admitted at the drain rate, so a sustained overload converges there, or somewhat
// lower if L0 is compressed (see [Drain]). At higher pressures they are admitted more slowly, so
// that the backlog shrinks. The delay is continuous and monotonic in pressure and bytes, and never
// stops writes completely.
//
// The delays of concurrent writers must be served one after another, as in a single-server queue.
func Delay(pressure float64, bytes int, drain float64) time.Duration {
	if pressure <= slowdownPressure || bytes <= 0 {
		return 0
	}
	excess := (pressure - slowdownPressure) / (1 - slowdownPressure)
	seconds := excess * excess * float64(bytes) / max(drain, minDrainBytes)
	return time.Duration(min(seconds*float64(time.Second), float64(maxDelay)))
}

// Workers returns the number of compaction goroutines allowed at the given pressure. This is
// normally half of the processors, which leaves the rest for reads and writes. While writes are
// being delayed, the writers' processors are idle and the limit rises to WorkersMax.
func Workers(pressure float64, processors int) int {
	if pressure > slowdownPressure {
		return WorkersMax(processors)
	}
	return min(max(1, processors/2), maxWorkers)
}

// maxWorkers limits compaction on machines with many processors. One worker writes 100 to 150 MB/s
// and uses 20 MB of buffers, so this number saturates a fast disk.
const maxWorkers = 16

// WorkersMax returns the maximum number of compaction goroutines, which is one more than the number
// of processors, up to 16. When the tree is larger than memory, compactions wait for the disk a
// third of the time. On two processors, with a 20 GB tree and 4 GB of memory, 3 workers sustained 4
// to 7% more writes than 2, and 4 gave no further gain.
func WorkersMax(processors int) int { return min(processors+1, maxWorkers) }

// drainWindow is the time constant, in compaction working time, of the drain estimate.
const drainWindow = 60 * time.Second

// initialDrainBytes is the drain rate assumed until a job out of L0 has been measured. Earlier jobs
// in deeper levels absorb no writes, so they give no rate.
const initialDrainBytes = 64 << 20

// Drain estimates the drain rate for Delay from finished jobs. The rate is the bytes compacted out
// of L0 divided by the worker time spent on all levels, with recent jobs weighted most. It changes
// only when a job ends, so an idle database keeps its estimate. The zero value is ready to use. A
// Drain is not safe for concurrent use.
//
// Drain counts table bytes. If L0 is compressed (Config.Compress), these are fewer than the bytes
// written, and an overload converges below pressure 1: at 0.85 for a compression ratio of 2.
// Counting uncompressed bytes instead makes no measurable difference.
type Drain struct {
	absorbed float64 // bytes compacted out of L0, with exponential decay
	busy     float64 // seconds of work, with the same decay
}

// Observe records a finished job. took is the total time of all its workers.
func (d *Drain) Observe(j *Job, took time.Duration) {
	if j.Move || j.Drop || j.Target == 0 {
		return // no data was rewritten, or none left L0, so the job gives no rate
	}
	seconds := took.Seconds()
	fade := math.Exp(-seconds / drainWindow.Seconds())
	d.absorbed *= fade
	d.busy = d.busy*fade + seconds
	if j.Level == 0 {
		for _, m := range j.Inputs[0] {
			d.absorbed += float64(m.Bytes + m.ReferencedBytes)
		}
	}
}

// Rate returns the bytes per second that one continuously busy worker compacts out of L0. Multiply
// it by the number of workers.
func (d *Drain) Rate() float64 {
	if d.absorbed == 0 || d.busy < 1e-3 {
		return initialDrainBytes
	}
	return d.absorbed / d.busy
}

const (
	// A job calls Env.Throttle, which may pause it, after pauseInterval of work or after 256 KiB of
	// input, whichever comes first. The second limit exists because jobs also use the disk. It is
	// counted in yields to the Go scheduler, of which a job makes one for every yieldBytes of
	// input.
	pauseInterval  = 500 * time.Microsecond
	pauseYields    = 256 << 10 / yieldBytes
	maxCountedWork = 10 * time.Millisecond // longer intervals are assumed to include waiting
)

// PauseAfter returns how long a job that only reclaims garbage (see [Garbage]) pauses after working
// for the given time, to leave CPU and disk bandwidth for requests. There is no pause at a pressure
// above 0, because other compactions may be waiting for the job's tables or its worker.
func PauseAfter(worked time.Duration, pressure float64) time.Duration {
	if pressure > 0 {
		return 0
	}
	return procs.GarbageCompactionShare.Pause(min(worked, maxCountedWork))
}

// urgentPressure is the pressure from which compaction does not yield to requests. The margin to
// slowdownPressure lets it catch up before writes are delayed.
const urgentPressure = 0.75 * slowdownPressure

// Deferrable returns the part of a compaction's working time for which it yields to requests. That
// part falls continuously with the pressure, so that under steady writes compaction settles at the
// rate that they need, instead of alternating between pauses and full speed.
func Deferrable(worked time.Duration, pressure float64) time.Duration {
	return time.Duration(float64(worked) * max(1-pressure/urgentPressure, 0))
}
