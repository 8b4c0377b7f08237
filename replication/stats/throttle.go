package stats

import (
	"cmp"
	"sync/atomic"
	"time"

	"kvd/replication/ring"
)

// Throttle enforces the maximum rate of partition transfers, and counts their bytes for the
// scheduler of background work, which provides the minimum rate. One rate covers all that a node
// sends and receives. The zero value has the default limits.
//
// Each transferred byte advances the time in the field paid by 1/maxRate, and the caller waits
// while that time is in the future. Points in time are durations on the caller's monotonic clock.
//
// [Throttle.Transfers] may be called concurrently with the other methods, which are not safe for
// concurrent use.
type Throttle struct {
	maxRate float64       // bytes per second; 0: no maximum
	paid    time.Duration // when the bytes so far are covered by maxRate

	minRate              atomic.Int64 // bytes per second; 0: the default
	transferred, scanned atomic.Int64
}

// Transfers is the progress of a node's partition transfers.
type Transfers struct {
	Bytes   int64   // sent or received
	Scanned int64   // only read, to compare replicas
	MinRate float64 // bytes per second
}

// Since returns the progress since an earlier value.
func (t Transfers) Since(earlier Transfers) Transfers {
	return Transfers{t.Bytes - earlier.Bytes, t.Scanned - earlier.Scanned, t.MinRate}
}

const (
	// BurstDuration limits one request for data to the bytes that the maximum rate allows in this
	// time.
	BurstDuration = 50 * time.Millisecond
	// maxCredit is the unused time that may be made up at the maximum rate.
	maxCredit = 4 * BurstDuration
)

// SetLimits sets the minimum and maximum transfer rates in bytes per second. Zero selects the
// default minimum, or no maximum.
func (p *Throttle) SetLimits(minRate, maxRate float64) {
	p.minRate.Store(int64(minRate))
	p.maxRate = maxRate
}

// MaxRate returns the maximum that SetLimits has set.
func (p *Throttle) MaxRate() float64 { return p.maxRate }

// IsLimited reports whether there is a maximum rate.
func (p *Throttle) IsLimited() bool { return p.maxRate > 0 }

// Transfers returns the bytes that have been charged so far, and the minimum rate.
func (p *Throttle) Transfers() Transfers {
	return Transfers{p.transferred.Load(), p.scanned.Load(),
		float64(cmp.Or(p.minRate.Load(), ring.DefaultMoveRateMin))}
}

// ChargeTransfer accounts for bytes that were transferred.
func (p *Throttle) ChargeTransfer(now time.Duration, bytes int) {
	p.transferred.Add(int64(bytes))
	if p.maxRate > 0 {
		p.paid = max(p.paid, now-maxCredit) +
			time.Duration(float64(bytes)/p.maxRate*float64(time.Second))
	}
}

// ChargeScan accounts for bytes that were only read, to compare replicas. The maximum rate does not
// apply to them.
func (p *Throttle) ChargeScan(_ time.Duration, bytes int) { p.scanned.Add(int64(bytes)) }

// Delay returns how long the caller must wait before it requests more data.
func (p *Throttle) Delay(now time.Duration) time.Duration {
	if p.maxRate == 0 {
		return 0
	}
	return max(p.paid-now, 0)
}

// LimitBurst reduces bytes to the amount that may be requested at once.
func (p *Throttle) LimitBurst(bytes int) int {
	if p.maxRate == 0 {
		return bytes
	}
	return int(min(float64(bytes), p.maxRate*BurstDuration.Seconds()))
}
