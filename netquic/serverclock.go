package netquic

import (
	"math"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// driftShare allows the server's clock to be slower than the client's by 1/driftShare. NTP
	// corrects the frequency of each by up to 500 ppm.
	driftShare = 1000

	// baseMargin covers scheduling delays and a retransmission.
	baseMargin = 200 * time.Millisecond
	// The margin is how long a request may be in transit. It lets a request cross a link of
	// 128 kbit/s, because sending a large one twice could exceed its timeout. The bytes of earlier
	// requests that await a response count less, because most of them have usually arrived.
	marginPerByte        = time.Second / 16_000
	marginPerPendingByte = marginPerByte / 8

	maxTimeout = math.MaxUint32 * time.Millisecond
)

// serverClock is a client's lower bound on the server's clock for one connection. The server sends
// readings of its clock in clock reports. When a reading arrives, the server's clock shows at least
// that time, so each one yields such a bound. The package documentation explains its use under
// "Deadlines". A serverClock is safe for concurrent use.
type serverClock struct {
	epoch time.Time // immutable

	mu      sync.Mutex   // serializes observe
	offset  atomic.Int64 // the bound at epoch
	isKnown atomic.Bool  // a report has arrived, so the server accepts timed requests
}

// lessDrift returns the least time that passes on the server while d passes on the client.
func lessDrift(d time.Duration) time.Duration { return d - d/driftShare }

// at returns the bound at the client's time now.
func (c *serverClock) at(now time.Time) time.Duration {
	return time.Duration(c.offset.Load()) + lessDrift(now.Sub(c.epoch))
}

// observe raises the bound to a reading that has arrived by now. Only a negative transit time
// lowers it: the server's clock has then stood still, as in a suspended virtual machine.
func (c *serverClock) observe(r clockReport, now time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if gain := r.reading - c.at(now); gain > 0 || r.transit < 0 || !c.isKnown.Load() {
		c.offset.Add(int64(gain))
		c.isKnown.Store(true)
	}
}

// arrivalMargin returns how long a request may be in transit, given the recent transit time, its
// size, and the size of the earlier requests that await a response.
func arrivalMargin(transit time.Duration, bytes int, pendingBytes int64) time.Duration {
	return baseMargin + 2*transit + time.Duration(bytes)*marginPerByte +
		time.Duration(pendingBytes)*marginPerPendingByte
}

// timeRequest returns the timeout field and the timing of a request. The argument left is the time
// until the caller's deadline, and bound is the current lower bound on the server's clock. The
// timeout is rounded up to milliseconds and the send time moves back by as much, so their sum is
// never later than the caller's deadline.
func timeRequest(bound, left, margin time.Duration) (millis uint32, t timing) {
	left = min(lessDrift(left), maxTimeout)
	millis = ceilMillis(left)
	return millis, timing{sent: bound + left - fromMillis(millis), margin: ceilMillis(margin)}
}

// ceilMillis rounds d up to a positive number of milliseconds.
func ceilMillis(d time.Duration) uint32 {
	return uint32((min(max(d, 1), maxTimeout) + time.Millisecond - 1) / time.Millisecond)
}

func fromMillis(n uint32) time.Duration { return time.Duration(n) * time.Millisecond }
