package linear

import (
	"time"

	"kvd/replication/internal/member/replica"
)

const (
	// slowBytesPerSecond is the rate at which a busy node is expected to transfer a record.
	slowBytesPerSecond = 4 << 20
	maxResendDelay     = 3 * time.Second
)

// resendPacer postpones the resends of a partition's leader while large records are in transit. A
// leader resends its Paxos messages when responses are late, but a large record is late merely
// because of its size. Its copies would fill the peers' send queues and displace the responses, so
// that nothing ever completes.
type resendPacer struct {
	// All fields describe the time since the last resend.
	transfer time.Duration // how long the largest record takes to transfer
	first    time.Duration // when a large record was first seen
	last     time.Duration // when a message was last sent or received

	hasProgressed bool // a request has been completed
}

// note records a message whose record has n bytes.
func (p *resendPacer) note(now time.Duration, n int) {
	if n > replica.MaxInlineBytes {
		if p.transfer == 0 {
			p.first = now
		}
		p.transfer = max(p.transfer, time.Duration(n)*time.Second/slowBytesPerSecond)
	}
	p.last = now
}

// restart begins the wait for the next resend. If no request has been completed since the last
// one, large records may still be queued behind those of other partitions, so the wait is doubled.
func (p *resendPacer) restart(now time.Duration) {
	if p.hasProgressed {
		*p = resendPacer{}
		return
	}
	*p = resendPacer{transfer: min(2*p.transfer, maxResendDelay), first: now, last: now}
}

// isDue reports whether messages may be resent: no large record is in transit, nothing has moved
// for as long as one takes, or the resend has been postponed for too long.
func (p *resendPacer) isDue(now time.Duration) bool {
	return now >= min(p.last+p.transfer, p.first+maxResendDelay)
}
